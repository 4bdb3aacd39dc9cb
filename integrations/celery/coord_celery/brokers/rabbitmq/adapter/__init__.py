"""The code that uses or replaces internals of Celery, kombu and py-amqp for RabbitMQ.

publishing.py     has single messages confirmed on a connection without `confirm_publish`
confirms.py       lets events and remote control wait for no confirmation
alarms.py         lets a publish outlast an alarm
mailbox.py        lets a worker reconnect although its former queue for remote control still exists
quorum_queues.py  how Celery lets RabbitMQ delay messages
"""
