# Number of nodes. Three tolerate the loss of one.
size: 3

image:
  # Built from deploy/Dockerfile.
  repository: keypact
  # Empty for the chart's `appVersion`.
  tag: ""
  # Names of Secrets.
  pullSecrets: []

# An existing Secret with the keys `password` and `join-token`. Empty for the release's name.
secretName: ""

# Nodes advertise POD.RELEASE-peers.NAMESPACE.svc.DOMAIN. If this is empty they advertise POD.RELEASE-peers, which resolves only in
# their own namespace. It cannot change later.
clusterDomain: cluster.local

regions:
  # Tells each node the region of its machine, and spreads the pods evenly over regions.
  enabled: false

zones:
  # Spreads the pods evenly over zones, and tells each node its zone.
  enabled: false
  # Restricts the pods to these zones. Empty for all.
  names: []

tls:
  enabled: false
  # An existing Secret with the keys `tls.crt`, `tls.key` and `ca.crt`. Empty for RELEASE-tls.
  secretName: ""
  # Requires certificates from clients.
  clientAuth: false

sentinel:
  # Adds the Service RELEASE-sentinel, which serves only discovery.
  enabled: false
  # The master names that clients ask for.
  names: [mymaster]
  # The key of the Sentinel password in the Secret `secretName`. Empty for no password.
  passwordKey: ""

# Memory for each node's data; 0 for no limit. The memory limit must be at least 1.5 times this plus 256 MiB.
maxmemory: 1gb

resources:
  requests: {cpu: "1", memory: 2Gi}
  limits: {memory: 2Gi}

storage:
  size: 10Gi
  # Empty for the default class.
  className: ""

# Further node settings by their keys, such as `maxmemory_policy: allkeys-lru` or `standalone: true`. See docs/reference/settings.md.
settings: {}

# `error`, `warn`, `info` or `debug`. Empty for `info`.
logLevel: ""

podAnnotations: {}
nodeSelector: {}
tolerations: []
