"""RabbitMQ as the broker.

support.py  which tasks RabbitMQ has to confirm, and a bootstep for a spare queue for remote control
adapter/    the changes to kombu and py-amqp
"""
