"""The roles of the head under the load of a large, long job."""
