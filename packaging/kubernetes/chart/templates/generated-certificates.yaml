{{- /*
Nothing could renew a certificate between two upgrades, so an expiry would only be an outage. Access is withdrawn by replacing
the CAs: see docs/deploy/helm.md.
*/}}
{{- $days := 36500 }}
{{- if include "isGenerated" . }}
{{- $name := include "name" . }}

{{- /* Peers have a CA of their own, so that no client's certificate admits it as a member. */}}
{{- $cas := dict }}
{{- range $side := list "client" "peer" }}
{{- $secret := printf "%s-%s-ca" $name $side }}
{{- with lookup "v1" "Secret" $.Release.Namespace $secret }}
  {{- $_ := set $cas $side (buildCustomCert (get .data "tls.crt") (get .data "tls.key")) }}
{{- else }}
  {{- if include "installedCertificates" $ }}
    {{- fail (printf "the Secret %s is missing, and a new CA would not match the certificates in use. `helm rollback` to the current revision brings it back" $secret) }}
  {{- end }}
  {{- $_ := set $cas $side (genCA $secret $days) }}
{{- end }}
{{- $ca := get $cas $side }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ $secret }}
  labels: {{- include "labels" $ | nindent 4 }}
  annotations:
    # Like the volumes, the CAs outlive the release, so that clients' certificates still work after a new installation.
    helm.sh/resource-policy: keep
type: kubernetes.io/tls
data:
  tls.crt: {{ b64enc $ca.Cert }}
  tls.key: {{ b64enc $ca.Key }}
{{- end }}

{{- $memberNames := concat (include "dnsNames" . | fromJsonArray) (list $name (printf "%s.%s" $name .Release.Namespace)) }}
{{- $roles := list "server" "peer" "client" }}
{{- if .Values.serviceMonitor.enabled }}{{ $roles = append $roles "metrics" }}{{ end }}
{{- range $role := $roles }}
{{- $secret := include "secret" (list $ $role) }}
{{- $ca := eq $role "peer" | ternary $cas.peer $cas.client }}
{{- $isMember := has $role (list "server" "peer") }}
{{- $names := $isMember | ternary $memberNames list }}
{{- $addresses := $isMember | ternary (list "127.0.0.1") list }}

{{- /* A certificate is issued again only if its CA or its names have changed. */}}
{{- $inputs := list $ca.Cert $names | toJson | sha256sum }}
{{- $existing := lookup "v1" "Secret" $.Release.Namespace $secret }}
{{- $certificate := "" }}
{{- if eq (dig "metadata" "annotations" "quorate/issued-for" "" $existing) $inputs }}
  {{- $certificate = buildCustomCert (get $existing.data "tls.crt") (get $existing.data "tls.key") }}
{{- else }}
  {{- $certificate = genSignedCert (printf "%s-%s" $name $role) $addresses $names $days $ca }}
{{- end }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ $secret }}
  labels: {{- include "labels" $ | nindent 4 }}
  annotations:
    quorate/issued-for: {{ quote $inputs }}
type: kubernetes.io/tls
data:
  ca.crt: {{ b64enc $ca.Cert }}
  tls.crt: {{ b64enc $certificate.Cert }}
  tls.key: {{ b64enc $certificate.Key }}
{{- end }}
{{- end }}
