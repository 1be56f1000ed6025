# Number of nodes. Three tolerate the loss of one.
size: 3

# The cores that each pod uses, with one node on each. Request as many CPUs. See docs/operate/cores.md.
cores: 1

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

# Memory for each pod's data; 0 for no limit. The memory limit must be at least 1.5 times this, plus 256 MiB for each core.
maxmemory: 1gb

resources:
  requests: {cpu: "1", memory: 2Gi}
  limits: {memory: 2Gi}

storage:
  size: 10Gi
  # Empty for the default class.
  className: ""

# Runs `keypact backup --follow`. See docs/operate/backup.md.
backup:
  enabled: false
  # s3://bucket/prefix. Empty for a volume of its own, which outlasts the release.
  target: ""
  storage: {size: 20Gi, className: ""}
  flags: [--enable-feed, --keep=7d]
  # An existing Secret whose keys become variables, such as AWS_ACCESS_KEY_ID or KEYPACT_BACKUP_PASSPHRASE.
  secretName: ""
  # For `--s3-role-credentials`.
  serviceAccountName: ""
  # The Keypact user, empty for `default`, and the key of its password in the release's Secret.
  user: ""
  passwordKey: password
  resources:
    requests: {cpu: 100m, memory: 256Mi}

# Runs `keypact export --follow --service`. Only `keypact export --promote` ends the standby.
standby:
  enabled: false
  # redis://host:port or rediss://host:port.
  target: ""
  flags: [--enable-feed]
  # An existing Secret whose keys become variables, such as KEYPACT_REDIS_PASSWORD.
  secretName: ""
  user: ""
  passwordKey: password
  resources:
    requests: {cpu: 100m, memory: 256Mi}

# The sidecar that an application's chart can include. See docs/operate/gateways.md.
gateway:
  # The release of the cluster, if it is not this one.
  release: ""
  # Installs nothing, for a chart that depends on this one only for the sidecar.
  only: false
  # For the application. Peers use the port 100 above, admin HTTP 200 above.
  port: 7001
  # Settings that replace or add to `settings`.
  settings: {}
  resources:
    requests: {cpu: 100m, memory: 128Mi}

# Further node settings by their keys, such as `maxmemory_policy: allkeys-lru` or `standalone: true`. See docs/reference/settings.md.
settings: {}

# `error`, `warn`, `info` or `debug`. Empty for `info`.
logLevel: ""

podAnnotations: {}
nodeSelector: {}
tolerations: []
