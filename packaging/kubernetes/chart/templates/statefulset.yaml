{{- if not (has (int .Values.replicas) (list 1 3 5)) }}{{ fail (printf "replicas must be 1, 3 or 5, but is %v" .Values.replicas) }}{{ end }}
{{- $quota := .Values.quotaBytes | default 0 | include "text" }}
{{- if not (regexMatch "^-?[0-9]+$" $quota) }}{{ fail (printf "quotaBytes must be a number of bytes without a unit, but is %s" $quota) }}{{ end }}
{{- $running := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "name" .) }}
{{- if and $running (not (has (printf "--initial-cluster=%s" (include "cluster" .)) (first $running.spec.template.spec.containers).args)) }}
{{- fail "replicas and tls.enabled cannot be changed after installation, because they determine the members' peer URLs. Set them back to their installed values, or install a new release" }}
{{- end }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "name" . | quote }}
  labels: {{- include "labels" . | nindent 4 }}
spec:
  serviceName: {{ include "name" . }}-peers
  replicas: {{ .Values.replicas }}
  # No member becomes ready without a quorum, so the pods must start together.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "labels" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "labels" . | nindent 8 }}
    spec:
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets: {{- toYaml . | nindent 8 }}
      {{- end }}
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 60
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ include "text" . | quote }}
      {{- end }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      affinity:
        podAntiAffinity:
          {{- if eq .Values.antiAffinity "required" }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{- include "labels" . | nindent 18 }}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {{- include "labels" . | nindent 20 }}
          {{- end }}
      {{- with .Values.nodeSelector }}
      nodeSelector: {{- include "strings" . | nindent 8 }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations: {{- toYaml . | nindent 8 }}
      {{- end }}
      containers:
        - name: quorate
          image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion | include "text" }}"
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          env:
            - name: POD
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
          args:
            - --name=$(POD)
            - --data-dir=/data/member
            - --listen-client-urls={{ include "scheme" . }}://0.0.0.0:2379
            - --advertise-client-urls={{ include "scheme" . }}://$(POD).{{ include "peers" . }}:2379
            - --listen-peer-urls={{ include "scheme" . }}://0.0.0.0:2380
            - --initial-advertise-peer-urls={{ include "scheme" . }}://$(POD).{{ include "peers" . }}:2380
            - --initial-cluster={{ include "cluster" . }}
            - --initial-cluster-token={{ .Release.Namespace }}/{{ .Release.Name }}
            - --listen-metrics-urls=http://0.0.0.0:2381
            - --quota-backend-bytes={{ $quota }}
            - "--auto-compaction-retention={{ .Values.autoCompactionRetention | default 0 | include "text" }}"
            {{- if .Values.tls.enabled }}
            - --cert-file=/tls/tls.crt
            - --key-file=/tls/tls.key
            - --trusted-ca-file=/tls/ca.crt
            - --client-cert-auth=true
            - --peer-cert-file=/tls/tls.crt
            - --peer-key-file=/tls/tls.key
            - --peer-trusted-ca-file=/tls/ca.crt
            - --peer-client-cert-auth=true
            # The same CA signs client certificates, so accept only the members' certificate from peers.
            - --peer-cert-allowed-hostname={{ include "name" . }}-0.{{ include "peers" . }}
            {{- end }}
            {{- range $name, $value := .Values.flags }}
            {{- if and (kindIs "map" $value) (hasSuffix "-json" $name) }}{{ $value = toJson $value }}{{ end }}
            {{- if not (kindIs "invalid" $value) }}
            - {{ printf "--%s=%s" $name (include "text" $value) | quote }}
            {{- end }}
            {{- end }}
          ports:
            - { name: client, containerPort: 2379 }
            - { name: peer, containerPort: 2380 }
            - { name: metrics, containerPort: 2381 }
          livenessProbe:
            httpGet: { path: /livez, port: metrics }
            initialDelaySeconds: 10
            timeoutSeconds: 10
            failureThreshold: 8
          readinessProbe:
            httpGet: { path: /readyz, port: metrics }
            periodSeconds: 5
            timeoutSeconds: 10
          resources: {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - { name: data, mountPath: /data }
            {{- if .Values.tls.enabled }}
            - { name: tls, mountPath: /tls, readOnly: true }
            {{- end }}
      {{- if .Values.tls.enabled }}
      volumes:
        - name: tls
          secret: { secretName: {{ include "secret" . | quote }}, defaultMode: 0440 }
      {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ include "text" . | quote }}
        {{- end }}
        resources: { requests: { storage: {{ include "text" .Values.storage.size | quote }} } }
