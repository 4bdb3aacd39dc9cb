"""Tests of `singleton_workflow`."""
