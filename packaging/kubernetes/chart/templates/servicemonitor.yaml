{{- if .Values.serviceMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "name" . }}
  labels: {{- include "labels" . | nindent 4 }}
    {{- with .Values.serviceMonitor.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  selector:
    matchLabels: {{- include "labels" . | nindent 6 }}
  endpoints:
    - port: metrics
      # The alerts look for the first word, and tell clusters apart by the rest.
      relabelings:
        - { targetLabel: job, replacement: "quorate/{{ .Release.Namespace }}/{{ .Release.Name }}" }
{{- end }}
