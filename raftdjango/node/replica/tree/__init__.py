"""The tree of replicas: who follows whom, and what operators are shown of it."""
