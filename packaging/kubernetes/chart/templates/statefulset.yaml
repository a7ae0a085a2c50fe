{{- include "checkValues" . }}
{{- include "checkCluster" . }}
{{- $restore := .Values.restore | default dict }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "name" . | quote }}
  labels: {{- include "labels" . | nindent 4 }}
spec:
  serviceName: {{ include "name" . }}-peers
  replicas: {{ .Values.replicas }}
  # No member becomes ready without a quorum, so the pods must start together.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "labels" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "labels" . | nindent 8 }}
    spec:
      {{- include "pod" . | nindent 6 }}
      terminationGracePeriodSeconds: {{ include "gracePeriod" . }}
      # Always set, because Kubernetes would keep a restore's account if the field were only removed.
      serviceAccountName: {{ and $restore.enabled $restore.serviceAccountName | default "default" | include "text" | quote }}
      affinity:
        podAntiAffinity:
          {{- if eq .Values.antiAffinity "required" }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{- include "labels" . | nindent 18 }}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {{- include "labels" . | nindent 20 }}
          {{- end }}
      {{- if $restore.enabled }}
      containers: {{- include "restore" . | nindent 8 }}
      volumes:
        # Unlike the member's /tmp, this cannot hold the file of an earlier restore.
        - { name: tmp, emptyDir: {} }
        {{- with $restore.claim }}
        - name: backup
          persistentVolumeClaim: { claimName: {{ include "text" . | quote }}, readOnly: true }
        {{- end }}
      {{- else }}
      containers: {{- include "server" . | nindent 8 }}
      {{- if include "hasTls" . }}
      volumes:
        - name: tls
          secret: { secretName: {{ include "secret" (list . "server") | quote }}, defaultMode: 0440 }
        {{- if include "isGenerated" . }}
        - name: peer-tls
          secret: { secretName: {{ include "secret" (list . "peer") | quote }}, defaultMode: 0440 }
        {{- end }}
      {{- end }}
      {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
        {{- if include "isGenerated" . }}
        labels: { {{ include "generatedLabel" . }} }
        {{- end }}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ include "text" . | quote }}
        {{- end }}
        resources: { requests: { storage: {{ include "text" .Values.storage.size | quote }} } }
