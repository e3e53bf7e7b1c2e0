apiVersion: v2
name: tallykeep
description: Exact rate limits and a durable audit log, replicated across three machines
type: application
version: 0.7.0
appVersion: 0.7.0
# For the label with a pod's index, which is its node's id.
kubeVersion: ">=1.28.0-0"
