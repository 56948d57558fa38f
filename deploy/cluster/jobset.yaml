# Run a site on Kubernetes: one client pod and three cluster agent pods, with eight GPUs each.
# Requires JobSet (jobset.sigs.k8s.io) and the Kueue queue in kueue.yaml, which admits all pods or none.
# Only the client mounts the site home (key, certificate, ledger). Agents need site.toml, the secret and the task code.
apiVersion: jobset.x-k8s.io/v1alpha2
kind: JobSet
metadata:
  name: st-anna
  labels:
    kueue.x-k8s.io/queue-name: foedus
    kueue.x-k8s.io/priority-class: foedus-training
spec:
  failurePolicy:
    maxRestarts: 20
  network:
    enableDNSHostnames: true
    subdomain: st-anna
  replicatedJobs:
    - name: client
      replicas: 1
      template:
        spec:
          parallelism: 1
          completions: 1
          completionMode: Indexed
          backoffLimit: 20
          podFailurePolicy:
            rules:
              - action: Ignore # a preempted or drained pod restarts and resumes
                onPodConditions: [{ type: DisruptionTarget, status: "True" }]
          template:
            metadata:
              labels: { app: foedus-site }
            spec:
              restartPolicy: Never
              terminationGracePeriodSeconds: 60
              securityContext: &pod
                runAsNonRoot: true
                runAsUser: 10001
                runAsGroup: 10001
                fsGroup: 10001
                fsGroupChangePolicy: OnRootMismatch
                seccompProfile: { type: RuntimeDefault }
              automountServiceAccountToken: false
              initContainers:
                - &secret
                  name: cluster-secret
                  image: registry.example/foedus:latest
                  command: [install, -D, -m, "600", /secret/checkpoints.key, /var/lib/foedus/cluster/checkpoints.key]
                  securityContext: &container
                    allowPrivilegeEscalation: false
                    readOnlyRootFilesystem: true
                    capabilities: { drop: [ALL] }
                  volumeMounts:
                    - { name: home, mountPath: /var/lib/foedus }
                    - { name: secret, mountPath: /secret, readOnly: true }
                # Applying fsGroup gives the group access to every file of a volume, including the keys. Revoke it.
                - name: private-home
                  image: registry.example/foedus:latest
                  command: [find, /var/lib/foedus, -mindepth, "1", -name, lost+found, -prune, -o, -uid, "10001"]
                  args: ["!", -type, l, -exec, chmod, go=, "{}", +]
                  securityContext: *container
                  volumeMounts:
                    - { name: home, mountPath: /var/lib/foedus }
              containers:
                - name: client
                  image: registry.example/foedus:latest
                  args: [site, up, --home, /var/lib/foedus]
                  env: &place
                    - { name: NNODES, value: "4" }
                    - { name: MASTER_ADDR, value: st-anna-client-0-0.st-anna }
                    - { name: MASTER_PORT, value: "29400" }
                    - { name: NPROC_PER_NODE, value: "8" }
                  resources: &machine
                    limits: { nvidia.com/gpu: 8, cpu: "64", memory: 512Gi }
                  securityContext: *container
                  volumeMounts:
                    - { name: home, mountPath: /var/lib/foedus }
                    - { name: checkpoints, mountPath: /checkpoints }
                    - { name: scratch, mountPath: /tmp }
                    - { name: shared-memory, mountPath: /dev/shm }
              volumes:
                - { name: home, persistentVolumeClaim: { claimName: st-anna-home } }
                - { name: secret, secret: { secretName: st-anna-cluster } }
                - { name: checkpoints, persistentVolumeClaim: { claimName: st-anna-checkpoints } }
                - { name: scratch, emptyDir: {} }
                - { name: shared-memory, emptyDir: { medium: Memory, sizeLimit: 32Gi } }
    - name: agents
      replicas: 1
      template:
        spec:
          parallelism: 3
          completions: 3
          completionMode: Indexed
          backoffLimit: 60
          podFailurePolicy:
            rules:
              - action: Ignore
                onPodConditions: [{ type: DisruptionTarget, status: "True" }]
          template:
            metadata:
              labels: { app: foedus-site }
            spec:
              restartPolicy: Never
              terminationGracePeriodSeconds: 60
              securityContext: *pod
              automountServiceAccountToken: false
              initContainers: [*secret]
              containers:
                - name: agent
                  image: registry.example/foedus:latest
                  args: [site, cluster-agent, --home, /var/lib/foedus]
                  env: *place
                  resources: *machine
                  securityContext: *container
                  volumeMounts:
                    - { name: home, mountPath: /var/lib/foedus }
                    - { name: site, mountPath: /var/lib/foedus/site.toml, subPath: site.toml, readOnly: true }
                    - { name: checkpoints, mountPath: /checkpoints }
                    - { name: scratch, mountPath: /tmp }
                    - { name: shared-memory, mountPath: /dev/shm }
              volumes:
                - { name: home, emptyDir: {} }
                - { name: secret, secret: { secretName: st-anna-cluster } }
                - { name: site, configMap: { name: st-anna-site } }
                - { name: checkpoints, persistentVolumeClaim: { claimName: st-anna-checkpoints } } # ReadWriteMany
                - { name: scratch, emptyDir: {} }
                - { name: shared-memory, emptyDir: { medium: Memory, sizeLimit: 32Gi } }
---
# Anyone who reaches the ranks' ports can interrupt training, so allow ingress only from this site's pods.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: st-anna-cluster
spec:
  podSelector: { matchLabels: { app: foedus-site } }
  policyTypes: [Ingress]
  ingress:
    - from: [{ podSelector: { matchLabels: { app: foedus-site } } }]
