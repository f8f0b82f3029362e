# Injects settings into pods, as the removed kind PodPreset did.
#
# Label a ConfigMap and some pods of its namespace with the same `preset=NAME`. All containers of such new pods get the entries of
# the ConfigMap as environment variables, unless they set a variable themselves.
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingAdmissionPolicy
metadata:
  name: pod-preset
spec:
  paramKind: {apiVersion: v1, kind: ConfigMap}
  reinvocationPolicy: IfNeeded
  matchConstraints:
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods]}
  matchConditions:
    - name: same-preset
      expression: object.metadata.?labels.preset == params.metadata.?labels.preset
  mutations:
    - patchType: ApplyConfiguration
      applyConfiguration:
        expression: |
          Object{spec: Object.spec{
            containers: object.spec.containers.map(container, Object.spec.containers{
              name: container.name,
              env: params.?data.orValue({}).map(
                key,
                !container.?env.orValue([]).exists(own, own.name == key),
                Object.spec.containers.env{name: key, value: params.data[key]})
            })
          }}
---
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingAdmissionPolicyBinding
metadata:
  name: pod-preset
spec:
  policyName: pod-preset
  paramRef:
    selector:
      matchExpressions: [{key: preset, operator: Exists}]
    parameterNotFoundAction: Allow
