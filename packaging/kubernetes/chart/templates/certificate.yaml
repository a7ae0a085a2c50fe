{{- if and (include "hasTls" .) .Values.tls.issuer }}
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ include "name" . | quote }}
  labels: {{- include "labels" . | nindent 4 }}
spec:
  secretName: {{ include "secret" (list . "server") | quote }}
  issuerRef: {{- include "strings" .Values.tls.issuer | nindent 4 }}
  commonName: {{ include "name" . | quote }}
  usages: [server auth, client auth]
  dnsNames: {{ include "dnsNames" . }}
{{- end }}
