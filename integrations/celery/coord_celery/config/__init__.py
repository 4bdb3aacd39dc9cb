"""What the plugin reads from an app's configuration.

settings.py       the settings, with their defaults and checks
setting_names.py  their names as a project writes them, such as with Django's prefix
project.py        the app's name and broker, which tell projects in one namespace apart
"""
