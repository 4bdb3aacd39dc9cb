"""Sections of a DAG that exclude each other."""
