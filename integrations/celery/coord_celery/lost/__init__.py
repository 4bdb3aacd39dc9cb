"""Fails the guarded tasks that are lost with their worker.

note.py       what a run leaves in the cluster, in case it is lost
"""
