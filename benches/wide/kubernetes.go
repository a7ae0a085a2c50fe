package main

import (
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"strings"
	"time"

	core "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/api/resource"
	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/types"
)

func protobufPod(seed uint64) string { return stored(newPod(seed)) }

// newPod returns a running pod of a deployment.
func newPod(seed uint64) core.Pod {
	g := podGenerator{rand.New(rand.NewPCG(seed, 2))}
	app := g.word() + "-" + g.word()
	hash := g.hex(10)
	created := g.time()
	owner := meta.OwnerReference{
		APIVersion: "apps/v1", Kind: "ReplicaSet", Name: app + "-" + hash, UID: g.uid(),
		Controller: new(true), BlockOwnerDeletion: new(true),
	}

	pod := core.Pod{ObjectMeta: meta.ObjectMeta{
		Name: owner.Name + "-" + g.hex(5), GenerateName: owner.Name + "-", Namespace: g.word(),
		UID: g.uid(), CreationTimestamp: created, OwnerReferences: []meta.OwnerReference{owner},
		Labels:      map[string]string{"app.kubernetes.io/name": app, "pod-template-hash": hash, "team": g.word()},
		Annotations: map[string]string{"checksum/config": g.hex(64), "prometheus.io/scrape": "true"},
	}}
	pod.Spec = g.spec()
	pod.Status = g.status(pod.Spec, created)
	pod.ManagedFields = []meta.ManagedFieldsEntry{
		managed("kube-controller-manager", "", created, fields{"metadata": pod.ObjectMeta, "spec": pod.Spec}),
		managed("kubelet", "status", created, fields{"status": pod.Status}),
	}
	return pod
}

// stored returns a pod as kube-apiserver stores it.
func stored(pod core.Pod) string {
	envelope := runtime.Unknown{TypeMeta: runtime.TypeMeta{APIVersion: "v1", Kind: "Pod"}, Raw: must(pod.Marshal())}
	return "k8s\x00" + string(must(envelope.Marshal()))
}

// encryptedPod returns what kube-apiserver stores for a pod under encryption at rest.
func encryptedPod(seed uint64) string {
	ciphertext := make([]byte, len(protobufPod(seed)))
	must(rand.NewChaCha8([32]byte{byte(seed), byte(seed >> 8)}).Read(ciphertext))
	return "k8s:enc:aesgcm:v1:key1:" + string(ciphertext)
}

type podGenerator struct{ *rand.Rand }

func (g podGenerator) word() string { return words[g.IntN(len(words))] }

func (g podGenerator) hex(digits int) string {
	return strings.Join(build(digits, func(int) string { return fmt.Sprintf("%x", g.IntN(16)) }), "")
}

func (g podGenerator) uid() types.UID {
	return types.UID(strings.Join([]string{g.hex(8), g.hex(4), g.hex(4), g.hex(4), g.hex(12)}, "-"))
}

func (g podGenerator) time() meta.Time {
	return meta.NewTime(time.Unix(1_790_000_000+g.Int64N(3_000_000), 0))
}

func (g podGenerator) address() string {
	return fmt.Sprintf("10.%d.%d.%d", g.IntN(256), g.IntN(256), g.IntN(256))
}

func (g podGenerator) spec() core.PodSpec {
	volume := "kube-api-access-" + g.hex(5)
	token := &core.ProjectedVolumeSource{DefaultMode: new(int32(0o644)), Sources: []core.VolumeProjection{
		{ServiceAccountToken: &core.ServiceAccountTokenProjection{ExpirationSeconds: new(int64(3607)), Path: "token"}},
		{ConfigMap: &core.ConfigMapProjection{
			LocalObjectReference: core.LocalObjectReference{Name: "kube-root-ca.crt"},
			Items:                []core.KeyToPath{{Key: "ca.crt", Path: "ca.crt"}},
		}},
	}}
	toleration := func(key string) core.Toleration {
		return core.Toleration{Key: key, Operator: "Exists", Effect: "NoExecute", TolerationSeconds: new(int64(300))}
	}

	return core.PodSpec{
		Containers:  build(1+g.IntN(2), func(int) core.Container { return g.container(volume) }),
		Volumes:     []core.Volume{{Name: volume, VolumeSource: core.VolumeSource{Projected: token}}},
		Tolerations: []core.Toleration{toleration(core.TaintNodeNotReady), toleration(core.TaintNodeUnreachable)},
		NodeName:    "node-" + g.address(), ServiceAccountName: g.word(), SchedulerName: "default-scheduler",
		RestartPolicy: "Always", DNSPolicy: "ClusterFirst", TerminationGracePeriodSeconds: new(int64(30)),
		EnableServiceLinks: new(true), PreemptionPolicy: new(core.PreemptLowerPriority),
	}
}

func (g podGenerator) container(volume string) core.Container {
	variable := func(int) core.EnvVar {
		return core.EnvVar{
			Name:  strings.ToUpper(g.word() + "_" + g.word()),
			Value: fmt.Sprintf("https://%s.%s.svc:%d", g.word(), g.word(), g.IntN(9000)),
		}
	}
	requests := core.ResourceList{
		"cpu":    resource.MustParse(fmt.Sprint(50*(1+g.IntN(19)), "m")),
		"memory": resource.MustParse(fmt.Sprint(64*(1+g.IntN(15)), "Mi")),
	}

	return core.Container{
		Name: g.word(), Image: fmt.Sprintf("registry.example.com/%s/%s:v1.%d", g.word(), g.word(), g.IntN(90)),
		Env: build(g.IntN(8), variable), Resources: core.ResourceRequirements{Requests: requests, Limits: requests},
		Ports:           []core.ContainerPort{{Name: "http", ContainerPort: 8000 + g.Int32N(100), Protocol: "TCP"}},
		VolumeMounts:    []core.VolumeMount{{Name: volume, ReadOnly: true, MountPath: "/var/run/secrets/kubernetes.io/serviceaccount"}},
		ImagePullPolicy: "IfNotPresent", TerminationMessagePath: "/dev/termination-log", TerminationMessagePolicy: "File",
	}
}

func (g podGenerator) status(spec core.PodSpec, started meta.Time) core.PodStatus {
	host, own := g.address(), g.address()
	status := core.PodStatus{
		Phase: "Running", QOSClass: "Guaranteed", StartTime: &started,
		HostIP: host, HostIPs: []core.HostIP{{IP: host}}, PodIP: own, PodIPs: []core.PodIP{{IP: own}},
	}

	conditions := []core.PodConditionType{
		core.PodReadyToStartContainers, core.PodInitialized, core.PodReady, core.ContainersReady, core.PodScheduled,
	}
	for i, condition := range conditions {
		changed := meta.NewTime(started.Add(time.Duration(i*g.IntN(5)) * time.Second))
		status.Conditions = append(status.Conditions, core.PodCondition{Type: condition, Status: "True", LastTransitionTime: changed})
	}

	for _, container := range spec.Containers {
		repository, _, _ := strings.Cut(container.Image, ":")
		status.ContainerStatuses = append(status.ContainerStatuses, core.ContainerStatus{
			Name: container.Name, Ready: true, Started: new(true), Image: container.Image,
			ImageID: repository + "@sha256:" + g.hex(64), ContainerID: "containerd://" + g.hex(64),
			State: core.ContainerState{Running: &core.ContainerStateRunning{StartedAt: started}},
		})
	}
	return status
}

// managed returns the record that a manager owns all fields of the given parts of an object.
func managed(manager, subresource string, at meta.Time, parts fields) meta.ManagedFieldsEntry {
	var tree any
	check(json.Unmarshal(must(json.Marshal(parts)), &tree))
	return meta.ManagedFieldsEntry{
		Manager: manager, Operation: "Update", APIVersion: "v1", Time: &at, Subresource: subresource,
		FieldsType: "FieldsV1", FieldsV1: &meta.FieldsV1{Raw: must(json.Marshal(fieldSet(tree)))},
	}
}

// fieldSet lists the paths of a JSON value in the format FieldsV1. The items of a list have their own
// paths if they have a name or a type.
func fieldSet(value any) fields {
	set := fields{}
	switch value := value.(type) {
	case map[string]any:
		for name, field := range value {
			set["f:"+name] = fieldSet(field)
		}
	case []any:
		for _, item := range value {
			object, _ := item.(map[string]any)
			for _, name := range []string{"name", "type"} {
				if id, ok := object[name]; ok {
					set[fmt.Sprintf(`k:{%q:%q}`, name, id)] = fieldSet(item)
				}
			}
		}
	}
	return set
}
