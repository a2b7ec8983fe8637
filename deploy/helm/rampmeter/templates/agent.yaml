{{- if .Values.agent.enabled }}
{{- $name := printf "%s-agent" .Release.Name }}
{{- $values := .Values.agent }}
{{- /* Helm would delete a running Deployment before the StatefulSet's pods are ready, so a release keeps one. */}}
{{- $kind := $values.kind | default (empty (lookup "apps/v1" "Deployment" .Release.Namespace $name) | ternary "StatefulSet" "Deployment") }}
{{- $region := ($values.kubernetes).region }}
{{- $host := deepCopy $values.host }}
{{- with $region }}
{{- $host = merge $host (dict "kubernetes" (dict "region" .)) }}
{{- end }}
{{- $ports := list }}
{{- range $values.host.listeners }}
{{- $ports = regexFind "[0-9]+$" .address | append $ports }}
{{- end }}
{{- $ports = uniq $ports | default (list "8080") }}
{{- /* If a listener already uses service.port, the first listener is exposed on its own port instead. */}}
{{- $first := has (toString $values.service.port) $ports | ternary (first $ports) $values.service.port }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  labels: {{- include "rampmeter.labels" . | nindent 4 }}
data:
  host.yaml: |
    {{- toYaml $host | nindent 4 }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{- include "rampmeter.labels" . | nindent 4 }}
  {{- with $values.service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ $values.service.type }}
  {{- if ne $values.service.type "ClusterIP" }}
  # Preserve the clients' source addresses for the agents.
  externalTrafficPolicy: Local
  {{- end }}
  selector:
    {{- include "rampmeter.selector" . | nindent 4 }}
    app.kubernetes.io/component: agent
  ports:
    {{- range $at, $port := $ports }}
    - {name: clients-{{ $at }}, port: {{ if $at }}{{ $port }}{{ else }}{{ $first }}{{ end }}, targetPort: clients-{{ $at }}}
    {{- end }}
{{- if ne $kind "DaemonSet" }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels: {{- include "rampmeter.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "rampmeter.selector" . | nindent 6 }}
      app.kubernetes.io/component: agent
{{- end }}
---
apiVersion: apps/v1
kind: {{ $kind }}
metadata:
  name: {{ $name }}
  labels: {{- include "rampmeter.labels" . | nindent 4 }}
spec:
  {{- if and (ne $kind "DaemonSet") (not (kindIs "invalid" $values.replicas)) }}
  replicas: {{ $values.replicas }}
  {{- end }}
  {{- if eq $kind "StatefulSet" }}
  serviceName: {{ $name }}
  podManagementPolicy: Parallel
  # A pod that is added later must not start with the old configuration on a removed pod's volume.
  persistentVolumeClaimRetentionPolicy: {whenScaled: Delete, whenDeleted: Delete}
  volumeClaimTemplates:
    - metadata: {name: state}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 1Gi}}
        {{- with $values.storageClassName }}
        storageClassName: {{ . }}
        {{- end }}
  {{- end }}
  selector:
    matchLabels:
      {{- include "rampmeter.selector" . | nindent 6 }}
      app.kubernetes.io/component: agent
  template:
    metadata:
      labels:
        {{- include "rampmeter.labels" . | nindent 8 }}
        app.kubernetes.io/component: agent
      annotations: {{- include "rampmeter.annotations" (list . $values "9901") | nindent 8 }}
    spec:
      {{- include "rampmeter.pod" . | nindent 6 }}
      terminationGracePeriodSeconds: {{ $values.terminationGracePeriodSeconds }}
      serviceAccountName: {{ if $region }}{{ $name }}{{ else }}{{ include "rampmeter.serviceAccount" . }}{{ end }}
      automountServiceAccountToken: {{ not (empty $region) }}
      {{- include "rampmeter.placement" (list . $values "agent") | nindent 6 }}
      containers:
        - name: agent
          {{- include "rampmeter.image" . | nindent 10 }}
          args:
            - gateway-agent
            {{- if $values.pkiVolume }}
            - --pki=/var/run/rampmeter/join
            - --control-plane={{ $values.controlPlane | default (printf "https://%s:7700" (include "rampmeter.controlPlane" .)) }}
            {{- else }}
            - --join=/var/run/rampmeter/join/join
            {{- end }}
            - --state-dir=/var/lib/rampmeter
            - --host-config=/etc/rampmeter/host.yaml
            - --admin=0.0.0.0:9901
            - --admin-require-tls
            {{- if .Values.publicMetrics }}
            - --public-metrics
            {{- end }}
            {{- range $values.extraArgs }}
            - {{ . | quote }}
            {{- end }}
          {{- if not $values.pkiVolume }}
          env:
            # Use the pod's name as the agent ID, so that `rampctl agents` shows pod names.
            - name: RAMPMETER_ID
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
          {{- end }}
          ports:
            - {name: admin, containerPort: 9901}
            # Changing a listener's address requires a restart. Listing the ports here makes Kubernetes replace the pods.
            {{- range $at, $port := $ports }}
            - {name: clients-{{ $at }}, containerPort: {{ $port }}}
            {{- end }}
          livenessProbe:
            httpGet: {path: /healthz, port: admin}
          readinessProbe:
            httpGet: {path: /readyz, port: admin}
            periodSeconds: 2
            # A draining agent reports that it is not ready. The high threshold keeps its node forwarding requests to it
            # until the load balancers notice, which takes up to limits.drain_delay.
            failureThreshold: 300
          resources: {{- toYaml $values.resources | nindent 12 }}
          volumeMounts:
            - {name: host, mountPath: /etc/rampmeter, readOnly: true}
            - {name: join, mountPath: /var/run/rampmeter/join, readOnly: true}
            - {name: state, mountPath: /var/lib/rampmeter}
            {{- range $at, $secret := $values.secrets }}
            - {name: secret-{{ $at }}, mountPath: /var/run/rampmeter/secrets/{{ $secret }}, readOnly: true}
            {{- end }}
      volumes:
        - name: host
          configMap: {name: {{ $name }}}
        - name: join
          {{- with $values.pkiVolume }}
          {{- toYaml . | nindent 10 }}
          {{- else }}
          secret: {secretName: {{ $values.joinSecret }}, defaultMode: 0440}
          {{- end }}
        {{- if ne $kind "StatefulSet" }}
        - name: state
          emptyDir: {}
        {{- end }}
        {{- range $at, $secret := $values.secrets }}
        - name: secret-{{ $at }}
          secret: {secretName: {{ $secret }}, defaultMode: 0440}
        {{- end }}
{{- end }}
