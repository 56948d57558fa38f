{{- define "foedus.selector" -}}
app.kubernetes.io/name: foedus
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "foedus.labels" -}}
{{ include "foedus.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end }}

{{- define "foedus.config" -}}
federation = {{ toJson .Values.federation }}
address = {{ first .Values.addresses | toJson }}
other_addresses = {{ rest .Values.addresses | toJson }}
listen = "0.0.0.0:8443"
web = "0.0.0.0:8444"
drain_seconds = {{ int .Values.drainSeconds }}
{{ .Values.extraConfig }}
{{- end }}
