{{- define "rampmeter.selector" -}}
app.kubernetes.io/name: {{ .Chart.Name }}
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{- define "rampmeter.labels" -}}
{{ include "rampmeter.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ .Chart.Name }}-{{ .Chart.Version }}
{{- end }}

{{- define "rampmeter.image" -}}
image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{- define "rampmeter.pod" -}}
{{- with .Values.imagePullSecrets }}
imagePullSecrets: {{- toYaml . | nindent 2 }}
{{- end }}
# Service links would add RAMPMETER_… environment variables, which look like Rampmeter settings.
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  seccompProfile: {type: RuntimeDefault}
  # Allow listeners to bind privileged ports, such as 443.
  sysctls: [{name: net.ipv4.ip_unprivileged_port_start, value: "0"}]
{{- end }}

{{- define "rampmeter.serviceAccount" -}}
{{ (.Values.serviceAccount).name | default (empty (.Values.serviceAccount).create | ternary "default" .Release.Name) }}
{{- end }}

{{- /* The release name is truncated because a Service's name is limited to 63 characters. */}}
{{- define "rampmeter.controlPlane" -}}
{{ .Release.Name | trunc 49 | trimSuffix "-" }}-control-plane
{{- end }}

{{- /* Renders a pod's annotations. Arguments: the root context, the component's values, and its metrics port. */}}
{{- define "rampmeter.annotations" -}}
{{- $root := index . 0 }}
{{- $all := (index . 1).podAnnotations | default dict | deepCopy }}
{{- if $root.Values.prometheusAnnotations }}
{{- $scheme := empty $root.Values.publicMetrics | ternary "https" "http" }}
{{- $all = merge $all (dict "prometheus.io/scrape" "true" "prometheus.io/port" (index . 2) "prometheus.io/scheme" $scheme) }}
{{- end }}
{{- toYaml $all }}
{{- end }}

{{- /* Renders a pod's scheduling constraints. Arguments: the root context, the component's values, and its name. */}}
{{- define "rampmeter.placement" -}}
{{ with pick (index . 1) "nodeSelector" "tolerations" "affinity" }}{{ toYaml . }}{{ end }}
topologySpreadConstraints:
  - maxSkew: 1
    topologyKey: kubernetes.io/hostname
    whenUnsatisfiable: ScheduleAnyway
    labelSelector:
      matchLabels:
        {{- include "rampmeter.selector" (index . 0) | nindent 8 }}
        app.kubernetes.io/component: {{ index . 2 }}
{{- end }}
