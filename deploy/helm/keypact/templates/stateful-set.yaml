{{- if not (.Values.gateway).only }}
{{- include "keypact.check" . }}
{{- $secret := .Values.secretName | default .Release.Name | quote }}
{{- $scheme := ternary "HTTPS" "HTTP" .Values.tls.enabled -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name | quote }}
spec:
  serviceName: {{ .Release.Name }}-peers
  replicas: {{ int .Values.size }}
  # No node is ready before a majority runs.
  podManagementPolicy: Parallel
  minReadySeconds: 10
  selector:
    matchLabels: {{ include "keypact.selector" . }}
  template:
    metadata:
      labels: {{ include "keypact.selector" . }}
      {{- with .Values.podAnnotations }}
      annotations: {{ toJson . }}
      {{- end }}
    spec:
      {{- include "keypact.podSettings" . | nindent 6 }}
      # The preStop hook's wait, and a minute to stop.
      terminationGracePeriodSeconds: 300
      {{- with .Values.zones.names }}
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
              - matchExpressions:
                  - {key: topology.kubernetes.io/zone, operator: In, values: {{ toJson . }}}
      {{- end }}
      topologySpreadConstraints:
        {{- if (.Values.regions).enabled }}
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/region
          whenUnsatisfiable: DoNotSchedule
          nodeTaintsPolicy: Honor
          labelSelector:
            matchLabels: {{ include "keypact.selector" . }}
        {{- end }}
        {{- if .Values.zones.enabled }}
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: {{ if (.Values.regions).enabled }}ScheduleAnyway{{ else }}DoNotSchedule{{ end }}
          nodeTaintsPolicy: Honor
          labelSelector:
            matchLabels: {{ include "keypact.selector" . }}
        {{- end }}
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          {{- /* Where zones differ in size, two strict constraints can exclude every machine. */}}
          whenUnsatisfiable: {{ if or .Values.zones.enabled (.Values.regions).enabled }}ScheduleAnyway{{ else }}DoNotSchedule{{ end }}
          nodeTaintsPolicy: Honor
          labelSelector:
            matchLabels: {{ include "keypact.selector" . }}
      containers:
        - name: keypact
          image: {{ include "keypact.image" . }}
          args:
            - serve
            - --dir=/data/node
            - --advertise=$(POD_NAME).{{ include "keypact.domain" . }}:7001
            - --bootstrap
            {{- if gt (int .Values.cores) 1 }}
            - --cores={{ int .Values.cores }}
            {{- end }}
            {{- if gt (int .Values.size) 1 }}
            - --join={{ include "keypact.seeds" . }}
            {{- end }}
            {{- /* A node refuses an unknown flag, but would ignore an unknown variable. */}}
            {{- range $key, $value := .Values.settings }}
            - {{ printf "--%s=%s" (replace "_" "-" $key) (include "keypact.text" $value | replace "$" "$$") | quote }}
            {{- end }}
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            - name: KEYPACT_HOST
              valueFrom:
                fieldRef: {fieldPath: spec.nodeName}
            - name: KEYPACT_PASSWORD
              valueFrom:
                secretKeyRef: {name: {{ $secret }}, key: password}
            - name: KEYPACT_JOIN_TOKEN
              valueFrom:
                secretKeyRef: {name: {{ $secret }}, key: join-token}
            # The memory limit must be at least 1.5 times this plus 256 MiB.
            - {name: KEYPACT_MAXMEMORY, value: {{ include "keypact.text" .Values.maxmemory | quote }}}
            {{- if .Values.zones.enabled }}
            # Kubernetes copies this label from the machine when it schedules the pod.
            - name: KEYPACT_ZONE
              valueFrom:
                fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}
            {{- end }}
            {{- if (.Values.regions).enabled }}
            - name: KEYPACT_REGION
              valueFrom:
                fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/region']"}
            {{- end }}
            {{- if .Values.tls.enabled }}
            - {name: KEYPACT_TLS_CERT, value: /tls/tls.crt}
            - {name: KEYPACT_TLS_KEY, value: /tls/tls.key}
            - {name: KEYPACT_TLS_CA, value: /tls/ca.crt}
            - {name: KEYPACT_TLS_CLIENT_AUTH, value: {{ quote .Values.tls.clientAuth }}}
            # The preStop hook must connect to a name in the certificate.
            - {name: KEYPACT_ENDPOINTS, value: "$(POD_NAME).{{ include "keypact.domain" . }}:7001"}
            {{- end }}
            {{- if .Values.sentinel.enabled }}
            - {name: KEYPACT_SENTINEL, value: "[::]:26379"}
            {{- with .Values.sentinel.passwordKey }}
            - name: KEYPACT_SENTINEL_PASSWORD
              valueFrom:
                secretKeyRef: {name: {{ $secret }}, key: {{ quote . }}}
            {{- end }}
            {{- end }}
            - {name: KEYPACT_SENTINEL_NAMES, value: {{ join "," .Values.sentinel.names | replace "$" "$$" | quote }}}
            {{- with .Values.logLevel }}
            - {name: KEYPACT_LOG, value: {{ quote . }}}
            {{- end }}
          ports:
            - {name: client, containerPort: 7001}
            - {name: peer, containerPort: 7101}
            - {name: admin, containerPort: 7201}
            {{- if .Values.sentinel.enabled }}
            - {name: sentinel, containerPort: 26379}
            {{- end }}
          # HTTP starts after joining and log replay.
          startupProbe:
            httpGet: {path: /health, port: admin, scheme: {{ $scheme }}}
            periodSeconds: 2
            failureThreshold: 450
          livenessProbe:
            httpGet: {path: /health, port: admin, scheme: {{ $scheme }}}
            timeoutSeconds: 5
            {{- if gt (int .Values.cores) 1 }}
            # The first core answers, and it may have to start again while the others serve.
            failureThreshold: 90
            {{- end }}
          readinessProbe:
            httpGet: {path: /ready, port: admin, scheme: {{ $scheme }}}
            periodSeconds: 2
            timeoutSeconds: 3
          lifecycle:
            preStop:
              exec:
                # The hook logs in as the built-in user, since `default` may be off or have another password.
                command:
                  - sh
                  - -c
                  - {{ include "keypact.asOperator" . }} node can-stop --wait=240 --allow-unreplicated
          {{- with .Values.resources }}
          resources:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: tmp, mountPath: /tmp}
            {{- if .Values.tls.enabled }}
            - {name: tls, mountPath: /tls, readOnly: true}
            {{- end }}
      volumes:
        # For the temporary files of `keypact import`. It has no size limit, since exceeding one would evict the pod.
        - name: tmp
          emptyDir: {}
        {{- if .Values.tls.enabled }}
        {{- include "keypact.tlsVolume" . | nindent 8 }}
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ .Values.storage.size }}}
{{- end }}
