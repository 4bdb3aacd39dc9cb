"""The commands `celery coord ...`: one file for each noun; `main` has the group, and `call` the options that find a key."""
