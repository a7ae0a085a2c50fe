// What `quorate ctl get --as` knows of Kubernetes' objects, made from Kubernetes' own types:
//
//	cd tests/kubernetes/schema && go run . ../../../cli/src/ctl/kubernetes
//
// schema.json.gz has every kind that an API server keeps as protobuf, and the fields of every type that
// they are made of; vectors.json has some objects as they are kept, and as the API server shows them.
//
// A field is [number, name, kind, omitted]. Its name is empty where the inner object's fields stand among
// the outer one's. Kinds: s string, i integer, b boolean, x bytes, d number with a fraction, Q quantity,
// T and M times, I integer or string, J JSON, L a list of strings, a number: the type in that place; with
// [] in front many of them, with {} by name. `omitted`: not shown when it is zero.
package main

import (
	"bytes"
	"compress/gzip"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"log"
	"os"
	"path/filepath"
	"reflect"
	"sort"
	"strconv"
	"strings"
	"time"

	appsv1 "k8s.io/api/apps/v1"
	coordinationv1 "k8s.io/api/coordination/v1"
	corev1 "k8s.io/api/core/v1"
	networkingv1 "k8s.io/api/networking/v1"
	"k8s.io/apimachinery/pkg/api/resource"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/serializer/protobuf"
	"k8s.io/apimachinery/pkg/util/intstr"
	"k8s.io/client-go/kubernetes/scheme"
)

type schema struct {
	Kinds map[string]int `json:"kinds"`
	Types [][][4]any     `json:"types"`
	at    map[reflect.Type]int
}

var special = map[string]string{
	"resource.Quantity": "Q", "v1.Time": "T", "v1.MicroTime": "M", "intstr.IntOrString": "I",
	"runtime.RawExtension": "J", "v1.FieldsV1": "J",
}

func (s *schema) kind(t reflect.Type) string {
	if name, ok := special[t.String()]; ok {
		return name
	}
	_, isMessage := reflect.PointerTo(t).MethodByName("Marshal")
	switch t.Kind() {
	case reflect.Pointer:
		return s.kind(t.Elem())
	case reflect.String:
		return "s"
	case reflect.Bool:
		return "b"
	case reflect.Int32, reflect.Int64:
		return "i"
	case reflect.Float64:
		return "d"
	case reflect.Slice:
		if isMessage && t.Elem().Kind() == reflect.String {
			return "L"
		}
		if t.Elem().Kind() == reflect.Uint8 {
			return "x"
		}
		return "[]" + s.kind(t.Elem())
	case reflect.Map:
		if t.Key().Kind() != reflect.String {
			log.Fatalf("keys of %v", t)
		}
		return "{}" + s.kind(t.Elem())
	case reflect.Struct:
		return strconv.Itoa(s.message(t))
	}
	log.Fatalf("what is %v?", t)
	return ""
}

func (s *schema) message(t reflect.Type) int {
	if at, ok := s.at[t]; ok {
		return at
	}
	at := len(s.Types)
	s.at[t] = at
	s.Types = append(s.Types, nil)
	fields := [][4]any{}
	for i := range t.NumField() {
		field := t.Field(i)
		tag := field.Tag.Get("protobuf")
		if tag == "" || tag == "-" {
			continue
		}
		number, err := strconv.Atoi(strings.Split(tag, ",")[1])
		if err != nil {
			log.Fatalf("%v.%s: %v", t, field.Name, err)
		}
		name, rest, _ := strings.Cut(field.Tag.Get("json"), ",")
		omitted := 0
		if field.Type.Kind() != reflect.Pointer && strings.Contains(rest, "omit") {
			omitted = 1
		}
		fields = append(fields, [4]any{number, name, s.kind(field.Type), omitted})
	}
	s.Types[at] = fields
	return at
}

func main() {
	dir := os.Args[1]
	s := &schema{Kinds: map[string]int{}, at: map[reflect.Type]int{}}
	known := scheme.Scheme.AllKnownTypes()
	names := []string{}
	types := map[string]reflect.Type{}
	for kind, t := range known {
		// Lists, options and what is asked only are never kept.
		if _, ok := t.FieldByName("ObjectMeta"); !ok || kind.Version == "__internal" {
			continue
		}
		name := kind.GroupVersion().String() + "/" + kind.Kind
		names = append(names, name)
		types[name] = t
	}
	sort.Strings(names)
	for _, name := range names {
		s.Kinds[name] = s.message(types[name])
	}
	text, err := json.Marshal(s)
	must(err)
	var packed bytes.Buffer
	zip, _ := gzip.NewWriterLevel(&packed, gzip.BestCompression)
	zip.Write(text)
	must(zip.Close())
	must(os.WriteFile(filepath.Join(dir, "schema.json.gz"), packed.Bytes(), 0o644))
	fmt.Println(len(s.Kinds), "kinds,", len(s.Types), "types,", len(text), "bytes,", packed.Len(), "packed")

	vectors := []map[string]any{}
	for _, object := range samples() {
		kinds, _, err := scheme.Scheme.ObjectKinds(object)
		must(err)
		object.GetObjectKind().SetGroupVersionKind(kinds[0])
		var kept bytes.Buffer
		must(protobuf.NewSerializer(scheme.Scheme, scheme.Scheme).Encode(object, &kept))
		shown, err := runtime.DefaultUnstructuredConverter.ToUnstructured(object)
		must(err)
		vectors = append(vectors, map[string]any{"kept": base64.StdEncoding.EncodeToString(kept.Bytes()), "shown": shown})
	}
	text, err = json.MarshalIndent(vectors, "", " ")
	must(err)
	must(os.WriteFile(filepath.Join(dir, "vectors.json"), append(text, '\n'), 0o644))
}

func samples() []runtime.Object {
	at := metav1.NewTime(time.Date(2026, 1, 2, 3, 4, 5, 0, time.UTC))
	no, two, port := false, int32(2), intstr.FromString("http")
	class, holder, prefix := "fast", "node-1", networkingv1.PathTypePrefix
	meta := func(name string) metav1.ObjectMeta {
		return metav1.ObjectMeta{
			Name: name, Namespace: "default", UID: "0b7d", CreationTimestamp: at, Labels: map[string]string{"app": name},
			ManagedFields: []metav1.ManagedFieldsEntry{{Manager: "kubectl", Operation: "Update", FieldsType: "FieldsV1",
				Time: &at, FieldsV1: &metav1.FieldsV1{Raw: []byte(`{"f:spec":{}}`)}}},
		}
	}
	pod := corev1.PodSpec{
		AutomountServiceAccountToken: &no,
		ImagePullSecrets:             []corev1.LocalObjectReference{{Name: "registry"}},
		Volumes: []corev1.Volume{
			{Name: "scratch", VolumeSource: corev1.VolumeSource{EmptyDir: &corev1.EmptyDirVolumeSource{}}},
			{Name: "config", VolumeSource: corev1.VolumeSource{ConfigMap: &corev1.ConfigMapVolumeSource{LocalObjectReference: corev1.LocalObjectReference{Name: "web"}}}},
		},
		Containers: []corev1.Container{{
			Name: "web", Image: "web:1",
			Ports:         []corev1.ContainerPort{{Name: "http", ContainerPort: 80, Protocol: "TCP"}},
			Resources:     corev1.ResourceRequirements{Limits: corev1.ResourceList{"cpu": resource.MustParse("500m"), "memory": resource.MustParse("1Gi")}},
			LivenessProbe: &corev1.Probe{ProbeHandler: corev1.ProbeHandler{HTTPGet: &corev1.HTTPGetAction{Path: "/", Port: port}}, PeriodSeconds: 3},
		}},
	}
	return []runtime.Object{
		&appsv1.Deployment{ObjectMeta: meta("web"), Spec: appsv1.DeploymentSpec{Replicas: &two,
			Selector: &metav1.LabelSelector{MatchLabels: map[string]string{"app": "web"}}, Template: corev1.PodTemplateSpec{Spec: pod}}},
		&corev1.Secret{ObjectMeta: meta("key"), Type: "Opaque", Data: map[string][]byte{"password": []byte("s\x00cret")}},
		&coordinationv1.Lease{ObjectMeta: meta("node-1"), Spec: coordinationv1.LeaseSpec{HolderIdentity: &holder, LeaseDurationSeconds: &two,
			RenewTime: &metav1.MicroTime{Time: at.Add(6 * time.Microsecond)}}},
		&appsv1.ControllerRevision{ObjectMeta: meta("web-1"), Revision: 1, Data: runtime.RawExtension{Raw: []byte(`{"spec":{"a":[1]}}`)}},
		&corev1.PersistentVolume{ObjectMeta: metav1.ObjectMeta{Name: "disk"}, Spec: corev1.PersistentVolumeSpec{StorageClassName: class,
			Capacity:               corev1.ResourceList{"storage": resource.MustParse("10Gi")},
			PersistentVolumeSource: corev1.PersistentVolumeSource{HostPath: &corev1.HostPathVolumeSource{Path: "/disk"}}}},
		&networkingv1.Ingress{ObjectMeta: meta("web"), Spec: networkingv1.IngressSpec{Rules: []networkingv1.IngressRule{{Host: "a.example",
			IngressRuleValue: networkingv1.IngressRuleValue{HTTP: &networkingv1.HTTPIngressRuleValue{Paths: []networkingv1.HTTPIngressPath{{Path: "/", PathType: &prefix,
				Backend: networkingv1.IngressBackend{Service: &networkingv1.IngressServiceBackend{Name: "web", Port: networkingv1.ServiceBackendPort{Number: 80}}}}}}}}}}},
		&corev1.Service{ObjectMeta: meta("web"), Spec: corev1.ServiceSpec{Ports: []corev1.ServicePort{{Port: 80, TargetPort: intstr.FromInt32(8080)}}}},
	}
}

func must(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
