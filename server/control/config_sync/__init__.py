"""The agents that agree on the cluster-wide configuration, by their own consensus or through etcd."""
