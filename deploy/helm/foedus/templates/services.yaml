# The StatefulSet's governing Service, through which Prometheus finds both pods.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "foedus.labels" . | nindent 4 }}
spec:
  clusterIP: None
  selector: {{- include "foedus.selector" . | nindent 4 }}
  ports:
    - {name: web, port: 8444, targetPort: web}
{{- range $index, $address := .Values.addresses }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $.Release.Name }}-{{ $index }}
  labels: {{- include "foedus.labels" $ | nindent 4 }}
  annotations: {{ index $.Values.service.annotations $index | toJson }}
spec:
  selector:
    {{- include "foedus.selector" $ | nindent 4 }}
    statefulset.kubernetes.io/pod-name: {{ $.Release.Name }}-{{ $index }}
  {{- if hasPrefix "wss://" $address }}
  type: ClusterIP
  ports:
    - {name: tunnel, port: 8447, targetPort: tunnel}
  {{- else }}
  type: {{ $.Values.service.type }}
  {{- if ne $.Values.service.type "ClusterIP" }}
  # Keeps the caller's IP address, by which enrolment is rate-limited.
  externalTrafficPolicy: Local
  {{- end }}
  ports:
    - name: grpc
      port: {{ splitList ":" $address | last }}
      targetPort: grpc
      {{- if eq $.Values.service.type "NodePort" }}
      nodePort: {{ splitList ":" $address | last }}
      {{- end }}
  {{- end }}
{{- end }}
