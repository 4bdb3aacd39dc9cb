apiVersion: v2
name: coord
description: A cluster of coord, the lock service for Celery, Airflow and Python programs
type: application
version: 0.8.0
appVersion: 0.10.0 # the image's tag, unless image.tag is set
kubeVersion: ">=1.27.0-0"
