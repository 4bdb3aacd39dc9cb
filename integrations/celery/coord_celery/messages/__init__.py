"""The messages of tasks, and what the plugin adds to them.

headers.py       the plugin's headers, and the ids of messages
stamps.py        marks the signatures of a canvas as the steps of a workflow
task_message.py  a whole message with its route, as a worker stores it or sends it again
copies.py        recognises the copies of a message, so that each message runs once
signing.py       signs the messages and beat entries that the cluster stores
"""
