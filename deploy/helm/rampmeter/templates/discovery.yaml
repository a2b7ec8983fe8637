{{- if and .Values.agent.enabled (.Values.agent.kubernetes).region }}
{{- $name := printf "%s-agent" .Release.Name }}
# Only agents get these permissions, and only in the configured namespaces.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  labels: {{- include "rampmeter.labels" . | nindent 4 }}
  annotations: {{- toYaml ((.Values.serviceAccount).annotations | default dict) | nindent 4 }}
automountServiceAccountToken: false
{{- range .Values.agent.kubernetes.namespaces | default (list .Release.Namespace) }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $.Release.Namespace }}-{{ $name }}
  namespace: {{ . | quote }}
  labels: {{- include "rampmeter.labels" $ | nindent 4 }}
rules:
  - {apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [list, watch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $.Release.Namespace }}-{{ $name }}
  namespace: {{ . | quote }}
  labels: {{- include "rampmeter.labels" $ | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $.Release.Namespace }}-{{ $name }}}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}, namespace: {{ $.Release.Namespace | quote }}}
{{- end }}
{{- end }}
