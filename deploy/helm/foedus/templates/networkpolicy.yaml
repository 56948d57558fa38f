{{- if .Values.networkPolicy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "foedus.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "foedus.selector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 8443}]
    {{- if include "foedus.tunnelled" . }}
    - ports: [{port: 8447}]
    {{- end }}
    {{- with .Values.networkPolicy.metricsFrom }}
    - ports: [{port: 8444}]
      from: {{ toJson . }}
    {{- end }}
{{- end }}
