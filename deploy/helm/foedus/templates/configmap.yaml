apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "foedus.labels" . | nindent 4 }}
data:
  server.toml: | {{- include "foedus.config" . | nindent 4 }}
