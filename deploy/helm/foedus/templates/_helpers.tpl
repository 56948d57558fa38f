{{- define "foedus.selector" -}}
app.kubernetes.io/name: foedus
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "foedus.labels" -}}
{{ include "foedus.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end }}

{{- /* Not empty if an address begins with wss://. */}}
{{- define "foedus.tunnelled" -}}
{{ range .Values.addresses }}{{ if hasPrefix "wss://" . }}yes{{ end }}{{ end }}
{{- end }}

{{- define "foedus.config" -}}
federation = {{ toJson .Values.federation }}
address = {{ first .Values.addresses | toJson }}
other_addresses = {{ rest .Values.addresses | toJson }}
listen = "0.0.0.0:8443"
web = "0.0.0.0:8444"
{{- if include "foedus.tunnelled" . }}
tunnel_listen = "0.0.0.0:8447"
trusted_ingress = {{ toJson .Values.ingress.trusted }}
{{- end }}
drain_seconds = {{ int .Values.drainSeconds }}
{{ .Values.extraConfig }}
{{- end }}
