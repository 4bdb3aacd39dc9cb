"""What the plugin does for particular brokers.

    connections.py  makes, opens and closes the plugin's own connections to any broker
    redis/          keeps workers running and their messages safe if the broker is Redis
    rabbitmq/       confirmations, alarms and delays of RabbitMQ

Each broker's `adapter/` has the code that uses the internals of its transport.  The rules of `coord_celery/adapter` apply to it.
"""
