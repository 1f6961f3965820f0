"""A sequential model of Redis, with a serializability checker and its workloads."""
