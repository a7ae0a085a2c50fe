{{- define "name" -}}{{ .Release.Name | trunc 48 | trimSuffix "-" }}{{- end }}
{{- define "labels" -}}
app.kubernetes.io/name: quorate
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}
{{- define "scheme" -}}{{ if .Values.tls.enabled }}https{{ else }}http{{ end }}{{- end }}
{{- define "peers" -}}{{ include "name" . }}-peers.{{ .Release.Namespace }}.svc{{- end }}
{{- define "secret" -}}{{ .Values.tls.secret | default (printf "%s-tls" (include "name" .)) | include "text" }}{{- end }}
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
