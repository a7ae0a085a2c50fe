{{- /*
The container that replaces the server while restore.enabled is set. A pod can either restore or serve, and so a member that
loses its volume never comes back with the backup's old data. The container has no ports, which keeps it out of the Services.
*/}}
{{- define "restore" -}}
{{- $restore := .Values.restore }}
{{- $serverFlags := .Values.flags | default dict -}}
- name: restore
  {{- include "container" . | nindent 2 }}
  env:
    {{- include "memberEnv" . | nindent 4 }}
    - name: POD_UID
      valueFrom: { fieldRef: { fieldPath: metadata.uid } }
    - { name: LOCATION, value: {{ include "location" $restore | quote }} }
  {{- with $restore.secret }}
  envFrom:
    - secretRef: { name: {{ include "text" . | quote }} }
  {{- end }}
  command:
    - sh
    - -c
    - | {{- .Files.Get "files/restore.sh" | trim | nindent 6 }}
    - restore
  args:
    {{- include "identity" . | nindent 4 }}
    {{- with include "text" $restore.bumpRevision }}
    - --bump-revision={{ . }}
    {{- if ne . "0" }}
    - --mark-compacted
    {{- end }}
    {{- end }}
    {{- $shared := pick $serverFlags "data-dir" "wal-dir" "initial-advertise-peer-urls" "initial-cluster" "initial-cluster-token" "hold-cluster-version" }}
    {{- include "flags" $shared | indent 4 }}
    {{- include "flags" $restore.flags | indent 4 }}
  readinessProbe:
    exec: { command: [sh, -c, 'test -e "$DATA_DIR/restored-by-$POD_UID"'] }
    periodSeconds: 3
    timeoutSeconds: 10
  resources: {{- toYaml .Values.resources | nindent 4 }}
  volumeMounts:
    - { name: data, mountPath: /data }
    - { name: tmp, mountPath: /tmp }
    {{- if $restore.claim }}
    - { name: backup, mountPath: /backup, readOnly: true }
    {{- end }}
{{- end }}
