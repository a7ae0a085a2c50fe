{{- if and .Values.tls.enabled .Values.tls.issuer }}
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ include "name" . | quote }}
  labels: {{- include "labels" . | nindent 4 }}
spec:
  secretName: {{ include "secret" . | quote }}
  issuerRef: {{- include "strings" .Values.tls.issuer | nindent 4 }}
  commonName: {{ include "name" . | quote }}
  usages: [server auth, client auth]
  dnsNames:
    - localhost
    - {{ include "name" . }}.{{ .Release.Namespace }}.svc
    - {{ include "name" . }}.{{ .Release.Namespace }}.svc.{{ .Values.tls.clusterDomain }}
    - "*.{{ include "peers" . }}"
    # A reverse DNS lookup of a peer's address returns this fully qualified name.
    - "*.{{ include "peers" . }}.{{ .Values.tls.clusterDomain }}"
{{- end }}
