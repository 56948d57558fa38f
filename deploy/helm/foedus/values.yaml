# Required: the name given to 'foedus server init'.
federation: ""

# Required: HOST:PORT of the two servers as sites reach them. The first must lead to the Service RELEASE-0, the second
# to RELEASE-1. Each Service listens on the port of its address. For wss://HOST/PATH, the chart creates an Ingress.
addresses: []

# Required: an existing Secret with the keys authority.key, authority.pem, database-url and storage-url.
secret: ""

image:
  # Required: an image built from deploy/Dockerfile.
  repository: ""
  # Defaults to the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

service:
  # A load balancer must pass TCP through, because the server terminates mutual TLS itself.
  type: LoadBalancer
  # Annotations of the first and of the second Service.
  annotations: [{}, {}]

# For wss:// addresses. The ingress ends the outer TLS, and must pass WebSockets. See docs/extensions/tunnel.md.
ingress:
  className: ""
  annotations: {}
  # The Secret with the hosts' certificate. By default, the controller's certificate is used.
  tlsSecret: ""
  # IP addresses or networks of the controller's pods, whose X-Forwarded-For names the caller.
  trusted: []

# Further lines of server.toml. See docs/reference/server-config.md.
extraConfig: ""

# Time that a server waits for transfers in progress when its pod is stopped.
drainSeconds: 20

# Size limit of each pod's cache of models and updates. See docs/operations/server.md.
cacheSize: 50Gi

resources:
  requests:
    cpu: "1"
    memory: 1Gi
  limits:
    memory: 4Gi

# User and group id of the pods. "auto" leaves both to the platform, as OpenShift requires. The platform must then also
# set fsGroup, or the server cannot read its Secret.
user: 10001

# Keep the two servers on different nodes. Turn this off only for a trial on one node.
separateNodes: true

networkPolicy:
  enabled: true
  # Peers, such as Prometheus, that may read /metrics. That port uses plain HTTP.
  metricsFrom: []

# An existing service account, for storage credentials from a workload identity.
serviceAccountName: ""

# Additions to the pods, for example to mount the CA certificate of the database or the key of a Google service account.
extraEnv: []
extraVolumes: []
extraVolumeMounts: []
podAnnotations: {}
nodeSelector: {}
tolerations: []
