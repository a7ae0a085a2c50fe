{{- /* Refuses values that conflict with what is installed. Renders nothing. */}}
{{- define "checkCluster" }}
  {{- $restore := .Values.restore | default dict }}
  {{- $installed := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "name" .) }}

  {{- /* A list is never empty unless `lookup` has no cluster to ask. */}}
  {{- $claims := lookup "v1" "PersistentVolumeClaim" .Release.Namespace "" }}
  {{- if and (not $claims) (kindIs "invalid" .Values.tls.enabled) }}
    {{- fail "tls.enabled must be set when the chart is rendered without a cluster, as by `helm template` or Argo CD, because the chart cannot see an installed release or its certificates. Set it to true, with tls.issuer or tls.secret, or to false for a store that every pod can change. A release that was installed from the chart 0.5 without this setting needs false. To have certificates generated, use `helm install`, or add --dry-run=server. See docs/deploy/helm.md" }}
  {{- end }}

  {{- with $installed }}
    {{- $container := first .spec.template.spec.containers }}
    {{- if not (has (printf "--initial-cluster=%s" (include "cluster" $)) $container.args) }}
      {{- fail "replicas and tls.enabled cannot be changed after installation, because they determine the members' peer URLs. Set them back to their installed values, or install a new release" }}
    {{- end }}

    {{- /* Members on volumes that were not restored would start an empty cluster. */}}
    {{- $restored := min (.status.readyReplicas | default 0) (.status.updatedReplicas | default 0) }}
    {{- if and (eq $container.name "restore") (not $restore.enabled) (lt $restored (int64 $.Values.replicas)) }}
      {{- fail "the restore has not finished, so restore.enabled must stay true. The logs of the pods that are not ready say why. To give up the restore, use helm rollback or helm uninstall" }}
    {{- end }}
  {{- else }}
    {{- include "checkKeptClaims" (list $ ($claims.items | default list)) }}
  {{- end }}

  {{- if $restore.enabled }}
    {{- include "checkRestoreSource" . }}
  {{- end }}
{{- end }}

{{- /* Volumes that an earlier release has left hold its members, with their peer URLs. Takes `list $ CLAIMS`. */}}
{{- define "checkKeptClaims" }}
  {{- $root := first . }}
  {{- $pattern := printf "^data-%s-[0-9]$" (include "name" $root | regexQuoteMeta) }}
  {{- $kept := 0 }}

  {{- range last . }}
    {{- if and (regexMatch $pattern .metadata.name) (not .metadata.deletionTimestamp) }}
      {{- $kept = add1 $kept }}
      {{- if include "hasGeneratedLabel" . }}
        {{- if not (include "hasTls" $root) }}
          {{- fail (printf "the claim %s belongs to a member with TLS, so tls.enabled cannot be false" .metadata.name) }}
        {{- end }}
      {{- else if kindIs "invalid" $root.Values.tls.enabled }}
        {{- fail (printf "the claim %s exists, and the chart cannot tell whether its member used TLS. Set tls.enabled as in the earlier release, where the chart 0.5 had the default false. If the claims are new, label each with quorate/certificates=generated" .metadata.name) }}
      {{- end }}
    {{- end }}
  {{- end }}

  {{- if and $kept (lt (mul 2 $kept) (int64 $root.Values.replicas)) (not ($root.Values.restore).enabled) }}
    {{- fail (printf "only %d of %v members have a claim, so the others would start an empty cluster. Set replicas as in the earlier release, or see \"Recover from the loss of a majority\" in docs/deploy/helm.md" $kept $root.Values.replicas) }}
  {{- end }}
{{- end }}

{{- /* Each pod reads the backup by itself, so all of them must reach it and find the same state. */}}
{{- define "checkRestoreSource" }}
  {{- $restore := .Values.restore }}
  {{- $claim := include "text" $restore.claim }}
  {{- $hasPeers := gt (int .Values.replicas) 1 }}

  {{- if and $claim $hasPeers (eq .Values.antiAffinity "required") }}
    {{- with lookup "v1" "PersistentVolumeClaim" .Release.Namespace $claim }}
      {{- if not (or (has "ReadWriteMany" .spec.accessModes) (has "ReadOnlyMany" .spec.accessModes)) }}
        {{- fail (printf "restore.claim %s cannot be mounted on several nodes. See \"Restore from a file\" in docs/deploy/helm.md" $claim) }}
      {{- end }}
    {{- end }}
  {{- end }}

  {{- /* A revision does not fix the state of the named keyspaces while it is the default keyspace's newest. */}}
  {{- if and $hasPeers (not (get ($restore.flags | default dict) "to-time")) }}
    {{- $source := print $claim (include "location" $restore) }}
    {{- range (lookup "apps/v1" "Deployment" .Release.Namespace "").items }}
      {{- if and .status.replicas (eq (dig "annotations" "quorate/backup-location" "" .metadata) $source) }}
        {{- fail (printf "%s still writes to restore.location, so the pods could restore different states. Set restore.flags.to-time, or first set backup.enabled=false in its release" .metadata.name) }}
      {{- end }}
    {{- end }}
  {{- end }}
{{- end }}
