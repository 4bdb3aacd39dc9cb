"""A shop that keeps the number of orders of each product."""
