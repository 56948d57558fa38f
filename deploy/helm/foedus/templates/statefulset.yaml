apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "foedus.labels" . | nindent 4 }}
spec:
  replicas: 2
  serviceName: {{ .Release.Name }}
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "foedus.selector" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "foedus.labels" . | nindent 8 }}
      annotations:
        checksum/config: {{ include "foedus.config" . | sha256sum | quote }}
        {{- with .Values.podAnnotations }}{{ toYaml . | nindent 8 }}{{ end }}
    spec:
      serviceAccountName: {{ .Values.serviceAccountName | default "default" | quote }}
      automountServiceAccountToken: false
      # Kubernetes would otherwise set variables such as FOEDUS_PORT for a release named foedus.
      enableServiceLinks: false
      terminationGracePeriodSeconds: {{ add .Values.drainSeconds 40 }}
      imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
      nodeSelector: {{ toJson .Values.nodeSelector }}
      tolerations: {{ toJson .Values.tolerations }}
      {{- if .Values.separateNodes }}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{- include "foedus.selector" . | nindent 18 }}
      {{- end }}
      securityContext:
        runAsNonRoot: true
        {{- /* An upgrade with --reuse-values from an older chart has no user. */}}
        {{- $user := .Values.user | default 10001 }}
        {{- if ne (toString $user) "auto" }}
        runAsUser: {{ int64 $user }}
        runAsGroup: {{ int64 $user }}
        fsGroup: {{ int64 $user }}
        {{- end }}
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: server
          image: {{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args: [server, up, /var/lib/foedus]
          env:
            - name: FOEDUS_DATABASE_URL
              valueFrom:
                secretKeyRef: {name: {{ quote .Values.secret }}, key: database-url}
            - name: FOEDUS_STORAGE_URL
              valueFrom:
                secretKeyRef: {name: {{ quote .Values.secret }}, key: storage-url}
            {{- with .Values.extraEnv }}{{ toYaml . | nindent 12 }}{{ end }}
          ports:
            - {name: grpc, containerPort: 8443}
            - {name: web, containerPort: 8444}
            {{- if include "foedus.tunnelled" . }}
            - {name: tunnel, containerPort: 8447}
            {{- end }}
          startupProbe:
            httpGet: {path: /livez, port: web}
            periodSeconds: 2
            failureThreshold: 150
          livenessProbe:
            httpGet: {path: /livez, port: web}
            timeoutSeconds: 5
          # Not /readyz, which a standby fails: rolling updates and node drains would wait for it forever, and a
          # takeover would wait for the next probe. Sites find the active server by trying both addresses.
          readinessProbe:
            httpGet: {path: /livez, port: web}
            timeoutSeconds: 5
          resources: {{ toJson .Values.resources }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: home, mountPath: /var/lib/foedus}
            - {name: config, mountPath: /var/lib/foedus/server.toml, subPath: server.toml, readOnly: true}
            - {name: authority, mountPath: /var/lib/foedus/authority.key, subPath: authority.key, readOnly: true}
            - {name: authority, mountPath: /var/lib/foedus/authority.pem, subPath: authority.pem, readOnly: true}
            - {name: tmp, mountPath: /tmp}
            {{- with .Values.extraVolumeMounts }}{{ toYaml . | nindent 12 }}{{ end }}
      volumes:
        - name: home
          emptyDir: {sizeLimit: {{ quote .Values.cacheSize }}}
        - name: tmp
          emptyDir: {}
        - name: config
          configMap: {name: {{ .Release.Name }}}
        - name: authority
          secret:
            secretName: {{ quote .Values.secret }}
            defaultMode: 0440
            items:
              - {key: authority.key, path: authority.key}
              - {key: authority.pem, path: authority.pem}
        {{- with .Values.extraVolumes }}{{ toYaml . | nindent 8 }}{{ end }}
