{{- if include "foedus.tunnelled" . }}
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "foedus.labels" . | nindent 4 }}
  annotations: {{ toJson .Values.ingress.annotations }}
spec:
  {{- with .Values.ingress.className }}
  ingressClassName: {{ quote . }}
  {{- end }}
  {{- $hosts := list }}
  rules:
    {{- range $index, $address := .Values.addresses }}
    {{- if hasPrefix "wss://" $address }}
    {{- $url := urlParse $address }}
    {{- $hosts = append $hosts (lower $url.hostname) }}
    - host: {{ lower $url.hostname | quote }}
      http:
        paths:
          - path: {{ $url.path | default "/" | quote }}
            pathType: Exact
            backend:
              service:
                name: {{ $.Release.Name }}-{{ $index }}
                port: {name: tunnel}
    {{- end }}
    {{- end }}
  tls:
    - hosts: {{ uniq $hosts | toJson }}
      {{- with .Values.ingress.tlsSecret }}
      secretName: {{ quote . }}
      {{- end }}
{{- end }}
