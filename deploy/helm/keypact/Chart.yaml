apiVersion: v2
name: keypact
description: A Redis-protocol store in which every keyspace chooses its replication and partitioning.
type: application
version: 0.1.2
appVersion: 0.1.2
# For `nodeTaintsPolicy`.
kubeVersion: ">=1.26.0-0"
