{{- /* Where the release's certificates come from: "generated" by the chart, "supplied" by the user, or "none". */}}
{{- define "certificates" }}
  {{- /* The answer costs requests to the API server, so it is computed once. */}}
  {{- if not (hasKey .Values "chosenCertificates") }}
    {{- $_ := set .Values "chosenCertificates" (include "chooseCertificates" .) }}
  {{- end }}
  {{- .Values.chosenCertificates }}
{{- end }}

{{- /* An upgrade keeps what is installed, because any change would split the members and lock the clients out. */}}
{{- define "chooseCertificates" }}
  {{- $tls := .Values.tls }}
  {{- $isUnset := kindIs "invalid" $tls.enabled }}
  {{- if not (or $isUnset (kindIs "bool" $tls.enabled)) }}
    {{- fail "tls.enabled must be true, false or null, without quotes" }}
  {{- end }}

  {{- $hasOwn := or $tls.secret $tls.issuer }}
  {{- $installed := include "installedCertificates" . }}
  {{- if and (not $isUnset) (not $tls.enabled) }}none
  {{- else if and (eq $installed "generated") $hasOwn }}
    {{- fail "the release has generated certificates, and a rollout to others would split its members. See \"Replace the CAs\" in docs/deploy/helm.md" }}
  {{- else if and (eq $installed "supplied") (not $tls.enabled) (not $hasOwn) }}
    {{- fail "the release has a certificate of its own, but these values name none. Repeat its tls settings, or pass --reuse-values" }}
  {{- else if or (eq $installed "generated") (and $installed $isUnset) }}{{ $installed }}
  {{- else if or $tls.enabled $hasOwn }}supplied
  {{- else }}generated
  {{- end }}
{{- end }}

{{- /* As "certificates", for the StatefulSet in the cluster. Empty if there is none. */}}
{{- define "installedCertificates" }}
  {{- with lookup "apps/v1" "StatefulSet" .Release.Namespace (include "name" .) }}
    {{- $args := (first .spec.template.spec.containers).args | join " " }}
    {{- if include "hasGeneratedLabel" (first .spec.volumeClaimTemplates) }}generated
    {{- else if contains "--initial-advertise-peer-urls=https://$(POD)" $args }}supplied
    {{- else }}none
    {{- end }}
  {{- end }}
{{- end }}

{{- /*
The claims of a release with generated certificates have this label, which outlives the release. The other releases cannot get
one, because Kubernetes refuses any change to the claims of a StatefulSet that an earlier chart has created.
*/}}
{{- define "generatedLabel" -}}quorate/certificates: generated{{- end }}
{{- define "hasGeneratedLabel" }}
  {{- if eq (dig "labels" "quorate/certificates" "" .metadata) "generated" }}true{{ end }}
{{- end }}

{{- /* Conditions. Each renders "true" or nothing. */}}
{{- define "hasTls" }}{{ if ne (include "certificates" .) "none" }}true{{ end }}{{ end }}
{{- define "isGenerated" }}{{ if eq (include "certificates" .) "generated" }}true{{ end }}{{ end }}

{{- /* The name of the Secret for a role: `list $ "server"`. A supplied certificate serves all roles. */}}
{{- define "secret" }}
  {{- $root := first . }}
  {{- if include "isGenerated" $root }}{{ include "name" $root }}-{{ last . }}-tls
  {{- else }}{{ $root.Values.tls.secret | default (printf "%s-tls" (include "name" $root)) | include "text" }}
  {{- end }}
{{- end }}

{{- /* The variables with which the tools use the Secret that is mounted at /tls. */}}
{{- define "clientTlsEnv" -}}
- { name: ETCDCTL_CACERT, value: /tls/ca.crt }
- { name: ETCDCTL_CERT, value: /tls/tls.crt }
- { name: ETCDCTL_KEY, value: /tls/tls.key }
{{- end }}

{{- /* The names by which clients and peers reach the members, as a JSON list. */}}
{{- define "dnsNames" }}
  {{- $domain := .Values.tls.clusterDomain }}
  {{- $service := printf "%s.%s.svc" (include "name" .) .Release.Namespace }}
  {{- $pods := printf "*.%s" (include "peers" .) }}
  {{- /* A reverse DNS lookup of a peer's address returns the fully qualified name. */}}
  {{- $names := list "localhost" $service (printf "%s.%s" $service $domain) $pods (printf "%s.%s" $pods $domain) }}
  {{- concat $names (.Values.tls.extraNames | default list | toStrings) | toJson }}
{{- end }}
