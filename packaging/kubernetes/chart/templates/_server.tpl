{{- /* The container of a member. */}}
{{- define "server" -}}
{{- $isGenerated := include "isGenerated" . -}}
- name: quorate
  {{- include "container" . | nindent 2 }}
  env:
    {{- include "memberEnv" . | nindent 4 }}
    {{- if include "hasTls" . }}
    # For `quorate ctl` in `kubectl exec`.
    - { name: ETCDCTL_ENDPOINTS, value: "https://localhost:2379" }
    {{- include "clientTlsEnv" . | nindent 4 }}
    {{- end }}
  command:
    - sh
    - -c
    - | {{- .Files.Get "files/server.sh" | trim | nindent 6 }}
    - server
  args:
    {{- include "identity" . | nindent 4 }}
    - --listen-client-urls={{ include "scheme" . }}://0.0.0.0:2379
    - --advertise-client-urls={{ include "scheme" . }}://$(POD).{{ include "peers" . }}:2379
    - --listen-peer-urls={{ include "scheme" . }}://0.0.0.0:2380
    {{- if $isGenerated }}
    # The metrics name the keyspaces, so they need a client certificate too. The second URL is for the probes.
    - --listen-metrics-urls=https://0.0.0.0:2381,http://127.0.0.1:2382
    {{- else }}
    - --listen-metrics-urls=http://0.0.0.0:2381
    {{- end }}
    - --quota-backend-bytes={{ .Values.quotaBytes | default 0 | include "text" }}
    - "--auto-compaction-retention={{ .Values.autoCompactionRetention | default 0 | include "text" }}"
    {{- if include "hasTls" . }}
    - --cert-file=/tls/tls.crt
    - --key-file=/tls/tls.key
    - --trusted-ca-file=/tls/ca.crt
    - --client-cert-auth=true
    - --peer-client-cert-auth=true
    {{- if $isGenerated }}
    - --peer-cert-file=/peer-tls/tls.crt
    - --peer-key-file=/peer-tls/tls.key
    - --peer-trusted-ca-file=/peer-tls/ca.crt
    # This CA signs only members. A check of their addresses would add nothing but a dependence on reverse DNS.
    - --peer-skip-client-san-verification=true
    {{- else }}
    - --peer-cert-file=/tls/tls.crt
    - --peer-key-file=/tls/tls.key
    - --peer-trusted-ca-file=/tls/ca.crt
    # The same CA signs client certificates, so accept only the members' certificate from peers.
    - --peer-cert-allowed-hostname={{ include "name" . }}-0.{{ include "peers" . }}
    {{- end }}
    {{- end }}
    {{- include "flags" .Values.flags | indent 4 }}
  ports:
    - { name: client, containerPort: 2379 }
    - { name: peer, containerPort: 2380 }
    - { name: metrics, containerPort: 2381 }
  livenessProbe:
    {{- include "probe" (list . "/livez") | nindent 4 }}
    initialDelaySeconds: 10
    timeoutSeconds: 10
    failureThreshold: 8
  readinessProbe:
    {{- include "probe" (list . "/readyz") | nindent 4 }}
    periodSeconds: 5
    timeoutSeconds: 10
    {{- if gt (int .Values.replicas) 1 }}
    # Keeps the next pod running until DNS caches have dropped this pod's old address. The StatefulSet's own minReadySeconds
    # would not: evictions ignore it, and so do rollouts of parallel pods (kubernetes/kubernetes#119234).
    initialDelaySeconds: {{ include "minReadySeconds" . }}
  lifecycle:
    # The Service drops a deleted pod a little later, so the member serves until then. Kubernetes 1.27 has no `sleep` action.
    preStop:
      exec: { command: [sleep, {{ include "stopDelaySeconds" . | quote }}] }
    {{- end }}
  resources: {{- toYaml .Values.resources | nindent 4 }}
  volumeMounts:
    - { name: data, mountPath: /data }
    # An emptyDir would make `kubectl drain` refuse the pod.
    - { name: data, mountPath: /tmp, subPath: tmp }
    {{- if include "hasTls" . }}
    - { name: tls, mountPath: /tls, readOnly: true }
    {{- end }}
    {{- if $isGenerated }}
    - { name: peer-tls, mountPath: /peer-tls, readOnly: true }
    {{- end }}
{{- end }}

{{- /* Takes `list $ PATH`. The kubelet has no client certificate, so a member that requires one is asked from within its pod. */}}
{{- define "probe" }}
  {{- if include "isGenerated" (first .) -}}
    exec: { command: [busybox, wget, -qO-, -Y, "off", "http://127.0.0.1:2382{{ last . }}"] }
  {{- else -}}
    httpGet: { path: {{ last . }}, port: metrics }
  {{- end }}
{{- end }}
