{{- define "name" -}}{{ .Release.Name | trunc 48 | trimSuffix "-" }}{{- end }}
{{- define "labels" -}}
app.kubernetes.io/name: quorate
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}
{{- define "scheme" -}}{{ if include "hasTls" . }}https{{ else }}http{{ end }}{{- end }}
{{- define "peers" -}}{{ include "name" . }}-peers.{{ .Release.Namespace }}.svc{{- end }}
{{- define "cluster" -}}
{{- $members := list }}
{{- range $n := until (int .Values.replicas) }}
{{- $members = append $members (printf "%s-%d=%s://%s-%d.%s:2380" (include "name" $) $n (include "scheme" $) (include "name" $) $n (include "peers" $)) }}
{{- end }}
{{- join "," $members }}
{{- end }}
{{- /* A value in the syntax of a flag. Helm reads numbers as floats, and would print 1000000 as 1e+06. */}}
{{- define "text" -}}
{{- if kindIs "string" . }}{{ . }}
{{- else if kindIs "slice" . }}
{{- range $n, $item := . }}{{ if $n }},{{ end }}{{ include "text" $item }}{{ end }}
{{- else if kindIs "map" . }}
{{- range $n, $key := keys . | sortAlpha }}{{ if $n }},{{ end }}{{ $key }}={{ include "text" (get $ $key) }}{{ end }}
{{- else if not (kindIs "invalid" .) }}{{ toJson . }}
{{- end }}
{{- end }}
{{- /* A map whose values must be strings, such as labels. */}}
{{- define "strings" -}}
{{- $strings := dict }}
{{- range $key, $value := . }}{{ $_ := set $strings $key (include "text" $value) }}{{ end }}
{{- toYaml $strings }}
{{- end }}
{{- /* A map of flags, as items of a container's `args`. */}}
{{- define "flags" -}}
{{- range $name, $value := . }}
{{- if and (kindIs "map" $value) (hasSuffix "-json" $name) }}{{ $value = toJson $value }}{{ end }}
{{- if not (kindIs "invalid" $value) }}
- {{ printf "--%s=%s" $name (include "text" $value) | quote }}
{{- end }}
{{- end }}
{{- end }}
{{- /* The flags that identify a member. A restore and the server must agree on them. */}}
{{- define "identity" -}}
- --name=$(POD)
- --data-dir=/data/member
- --initial-advertise-peer-urls={{ include "scheme" . }}://$(POD).{{ include "peers" . }}:2380
- --initial-cluster={{ include "cluster" . }}
- --initial-cluster-token={{ .Release.Namespace }}/{{ .Release.Name }}
{{- end }}
{{- /* The variables that the server's and the restore's containers share. */}}
{{- define "memberEnv" -}}
- name: POD
  valueFrom: { fieldRef: { fieldPath: metadata.name } }
- { name: DATA_DIR, value: {{ get (.Values.flags | default dict) "data-dir" | default "/data/member" | quote }} }
- { name: UNFINISHED_RESTORE, value: /data/unfinished-restore }
{{- end }}
{{- /* Where a container finds the backup that the section `backup` or `restore` describes. */}}
{{- define "location" -}}
{{- if .claim }}{{ printf "/backup/%s" (include "text" .location) | clean }}
{{- else }}{{ .location | default "/tmp/restore.db" | trimSuffix "/" }}
{{- end }}
{{- end }}
{{- /* What all pods have in common. */}}
{{- define "pod" -}}
automountServiceAccountToken: false
securityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: { type: RuntimeDefault }
{{- with .Values.imagePullSecrets }}
imagePullSecrets: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.priorityClassName }}
priorityClassName: {{ include "text" . | quote }}
{{- end }}
{{- with .Values.nodeSelector }}
nodeSelector: {{- include "strings" . | nindent 2 }}
{{- end }}
{{- with .Values.tolerations }}
tolerations: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}
{{- /* What all containers have in common. */}}
{{- define "container" -}}
image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion | include "text" }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: { drop: [ALL] }
{{- end }}
{{- /* `helm upgrade --reuse-values` from the chart 0.4 does not see values.yaml, so the newer defaults are repeated here. */}}
{{- define "minReadySeconds" -}}{{ include "text" (.Values.rollout).minReadySeconds | default "35" }}{{- end }}
{{- define "stopDelaySeconds" -}}{{ include "text" (.Values.rollout).stopDelaySeconds | default "10" }}{{- end }}
{{- /* The server's stop takes less than three request timeouts, each of 5 s and two election timeouts. */}}
{{- define "gracePeriod" -}}
{{- $electionMs := get (.Values.flags | default dict) "election-timeout" | default 1000 }}
{{- $requestMs := add 5000 (mul 2 $electionMs) }}
{{- $stopSeconds := div (mul 3 $requestMs) 1000 }}
{{- $forSlowDisks := 40 }}
{{- add (include "stopDelaySeconds" .) $stopSeconds $forSlowDisks }}
{{- end }}
