{{- if .Values.serviceMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "name" . | quote }}
  labels: {{- include "labels" . | nindent 4 }}
    {{- with .Values.serviceMonitor.labels }}{{ include "strings" . | nindent 4 }}{{ end }}
spec:
  selector:
    matchLabels: {{- include "labels" . | nindent 6 }}
  endpoints:
    - port: metrics
      {{- if include "isGenerated" . }}
      {{- $secret := include "secret" (list . "metrics") }}
      scheme: https
      tlsConfig:
        serverName: {{ include "name" . }}.{{ .Release.Namespace }}.svc
        ca: { secret: { name: {{ $secret }}, key: ca.crt } }
        cert: { secret: { name: {{ $secret }}, key: tls.crt } }
        keySecret: { name: {{ $secret }}, key: tls.key }
      {{- end }}
      # The alerting rules match "quorate" in the job label, and use the rest to distinguish clusters.
      relabelings:
        - { targetLabel: job, replacement: "quorate/{{ .Release.Namespace }}/{{ .Release.Name }}" }
{{- end }}
