{{- /* The name differs from the members', so that their Services, disruption budget and anti-affinity ignore this pod. */}}
{{- define "backupLabels" -}}
app.kubernetes.io/name: quorate-backup
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}
{{- if and (.Values.backup).enabled (not (.Values.restore).enabled) }}
{{- $backup := .Values.backup }}
{{- $endpoints := list }}
{{- range $n := until (int .Values.replicas) }}
{{- $endpoints = append $endpoints (printf "%s://%s-%d.%s:2379" (include "scheme" $) (include "name" $) $n (include "peers" $)) }}
{{- end }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "name" . }}-backup
  labels: {{- include "backupLabels" . | nindent 4 }}
  annotations:
    # Lets a restore notice that its source is still being written.
    quorate/backup-location: "{{ include "text" $backup.claim }}{{ include "location" $backup }}"
spec:
  replicas: 1
  # A ReadWriteOnce volume cannot serve the old and the new pod at once.
  strategy: { type: Recreate }
  selector:
    matchLabels: {{- include "backupLabels" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "backupLabels" . | nindent 8 }}
      annotations:
        cluster-autoscaler.kubernetes.io/safe-to-evict: "true"
    spec:
      {{- include "pod" . | nindent 6 }}
      serviceAccountName: {{ $backup.serviceAccountName | default "default" | include "text" | quote }}
      terminationGracePeriodSeconds: 60
      containers:
        - name: backup
          {{- include "container" . | nindent 10 }}
          # Unlike flags, these also serve `quorate ctl` in `kubectl exec`.
          env:
            - { name: ETCDCTL_ENDPOINTS, value: {{ join "," $endpoints | quote }} }
            {{- if include "hasTls" . }}
            {{- include "clientTlsEnv" . | nindent 12 }}
            {{- end }}
          {{- with $backup.secret }}
          envFrom:
            - secretRef: { name: {{ include "text" . | quote }} }
          {{- end }}
          command: [quorate, utl, backup, run]
          args:
            - {{ include "location" $backup | quote }}
            - --metrics-file=/tmp/backup.prom
            {{- include "flags" $backup.flags | indent 12 }}
          terminationMessagePolicy: FallbackToLogsOnError
          # Ready means that all keyspaces can be restored to a time in the last five minutes.
          readinessProbe:
            exec:
              command:
                - awk
                - '$1 == "quorate_backup_covered_timestamp_seconds" { covered = $2 } END { exit (systime() - covered > 300) }'
                - /tmp/backup.prom
            periodSeconds: 5
            timeoutSeconds: 10
          resources: {{- $backup.resources | default .Values.resources | toYaml | nindent 12 }}
          volumeMounts:
            - { name: tmp, mountPath: /tmp }
            {{- if $backup.claim }}
            - { name: backup, mountPath: /backup }
            {{- end }}
            {{- if include "hasTls" . }}
            - { name: tls, mountPath: /tls, readOnly: true }
            {{- end }}
      volumes:
        - { name: tmp, emptyDir: {} }
        {{- with $backup.claim }}
        - name: backup
          persistentVolumeClaim: { claimName: {{ include "text" . | quote }} }
        {{- end }}
        {{- if include "hasTls" . }}
        - name: tls
          secret: { secretName: {{ include "secret" (list . "client") | quote }}, defaultMode: 0440 }
        {{- end }}
{{- end }}
