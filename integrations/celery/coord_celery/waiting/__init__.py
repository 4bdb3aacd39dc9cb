"""Keeps the messages of tasks that wait for their key, and sends them to the broker when it is their turn.

`coord_celery/__init__.py` defines the terms.

    parking.py          a pool process stores a message in the cluster, or removes it
    task_dispatcher.py  a thread of one worker sends the messages whose turn has come
    sender.py           publishes one such message
    stalled.py          the messages whose queue is down
    lost_turns.py       lets the next task go on if such a message is lost
    refused.py          the messages that the dispatcher does not send
"""
