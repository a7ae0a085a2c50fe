{{- /* Refuses values that cannot work in any cluster. Renders nothing. */}}
{{- define "checkValues" }}
  {{- if not (has (int .Values.replicas) (list 1 3 5)) }}
    {{- fail (printf "replicas must be 1, 3 or 5, but is %v" .Values.replicas) }}
  {{- end }}

  {{- $quota := .Values.quotaBytes | default 0 | include "text" }}
  {{- if not (regexMatch "^-?[0-9]+$" $quota) }}
    {{- fail (printf "quotaBytes must be a number of bytes without a unit, but is %s" $quota) }}
  {{- end }}

  {{- /* A misspelt setting would otherwise mean no backup, or an empty cluster in the place of a restored one. */}}
  {{- $common := list "enabled" "location" "claim" "secret" "serviceAccountName" "flags" }}
  {{- $sections := dict "rollout" (list "minReadySeconds" "stopDelaySeconds") "backup" (append $common "resources") "restore" (append $common "bumpRevision") }}
  {{- range $section, $known := $sections }}
    {{- $values := get $.Values $section | default dict }}
    {{- if not (kindIs "map" $values) }}
      {{- fail (printf "%s must be a map with the settings %s" $section (join ", " $known)) }}
    {{- end }}
    {{- range $key, $_ := $values }}
      {{- if not (has $key $known) }}
        {{- fail (printf "%s.%s is unknown: the settings are %s" $section $key (join ", " $known)) }}
      {{- end }}
    {{- end }}
  {{- end }}

  {{- $numbers := dict "rollout.minReadySeconds" (include "minReadySeconds" .) "rollout.stopDelaySeconds" (include "stopDelaySeconds" .) "restore.bumpRevision" (include "text" (.Values.restore).bumpRevision | default "0") }}
  {{- range $key, $number := $numbers }}
    {{- if not (regexMatch "^(0|[1-9][0-9]*)$" $number) }}
      {{- fail (printf "%s must be a whole number without a unit, but is %s" $key $number) }}
    {{- end }}
  {{- end }}

  {{- range $section := list "backup" "restore" }}
    {{- include "checkLocation" (dict "section" $section "values" (get $.Values $section | default dict)) }}
  {{- end }}

  {{- if and (.Values.restore).location (not (.Values.restore).enabled) }}
    {{- fail "restore.location is set without restore.enabled, so nothing would be restored. Set both to restore, and neither to start the members" }}
  {{- end }}

  {{- $reserved := dict "backup" (list "endpoints" "metrics-file" "once") "restore" (list "name" "data-dir" "wal-dir" "initial-advertise-peer-urls" "initial-cluster" "initial-cluster-token" "bump-revision" "mark-compacted") }}
  {{- range $section, $names := $reserved }}
    {{- $flags := (get $.Values $section | default dict).flags | default dict }}
    {{- if not (kindIs "map" $flags) }}
      {{- fail (printf "%s.flags must be a map from the flags' names to their values" $section) }}
    {{- end }}
    {{- range $name := $names }}
      {{- if hasKey $flags $name }}
        {{- fail (printf "%s.flags.%s cannot be set, because the chart controls that flag: see values.yaml" $section $name) }}
      {{- end }}
    {{- end }}
  {{- end }}
{{- end }}

{{- /* Checks where the section `backup` or `restore` says that the backup is. */}}
{{- define "checkLocation" }}
  {{- if not (kindIs "bool" (.values.enabled | default false)) }}
    {{- fail (printf "%s.enabled must be true or false, without quotes" .section) }}
  {{- end }}

  {{- $location := include "text" .values.location }}
  {{- if .values.enabled }}
    {{- if .values.claim }}
      {{- if or (not $location) (contains "://" $location) (has ".." (splitList "/" $location)) }}
        {{- fail (printf "%s.location must be a path on the claim %v, but is %q" .section .values.claim $location) }}
      {{- end }}
    {{- else if or $location (eq .section "backup") }}
      {{- if not (regexMatch "^(s3|gs|az)://[^/]" $location) }}
        {{- fail (printf "%s.location must be an s3://, gs:// or az:// URL unless %s.claim is set, but is %q" .section .section $location) }}
      {{- end }}
    {{- end }}
  {{- end }}
{{- end }}
