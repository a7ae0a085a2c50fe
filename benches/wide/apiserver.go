package main

import (
	"crypto/tls"
	"io"
	"net"
	"net/http"
	"net/url"
	"os"
	"os/exec"
	"strings"
	"syscall"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	core "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/runtime"
)

// realAPIServer runs kube-apiserver without its watch cache. Only the store's CPU time counts.
var realAPIServer = suite{load: loadNamedPods, workloads: []workload{
	{"apiserver-start", 10, "kube-apiserver's start on 10,000/100,000 pods, until it is ready", func(e *env) {
		var server apiServer
		defer server.stop()
		e.measure(1, 1, func(int) int { server.start(e); return 1 })
	}},
	{"apiserver-list", 10, "all pods through it, in pages of 500", func(e *env) {
		var server apiServer
		defer server.stop()
		server.start(e)
		e.measure(e.fewer(3), 1, func(int) int { return server.countPods() })
	}},
}}

func loadNamedPods(e *env) {
	templates := build(2048, func(i int) core.Pod { return newPod(uint64(i)) })
	n := 10_000 * e.scale
	e.write(n, 100, func(i int) clientv3.Op {
		pod, name := templates[i%len(templates)], key(pods, scatter(i, n))
		pod.Namespace, pod.Name, _ = strings.Cut(strings.TrimPrefix(name, pods), "/")
		return clientv3.OpPut(name, stored(pod))
	})
}

type apiServer struct {
	process *exec.Cmd
	address string
	client  http.Client
}

func (s *apiServer) start(e *env) {
	writeCredentials(e.dir)
	check(os.WriteFile(e.path("tokens"), []byte(password+",admin,1,system:masters\n"), 0o600))
	s.address, s.client.Transport = freeAddress(), &http.Transport{TLSClientConfig: &tls.Config{RootCAs: clientTLS(e.dir).RootCAs}}
	host, port, _ := net.SplitHostPort(s.address)

	s.process = exec.Command(*apiServerPath, "--etcd-servers="+e.url, "--watch-cache=false",
		"--bind-address="+host, "--secure-port="+port, "--advertise-address="+host, "--endpoint-reconciler-type=none",
		"--tls-cert-file="+e.path("cert.pem"), "--tls-private-key-file="+e.path("key.pem"), "--token-auth-file="+e.path("tokens"),
		"--service-account-issuer=https://"+s.address, "--service-cluster-ip-range=10.0.0.0/24",
		"--service-account-key-file="+e.path("jwt.pem"), "--service-account-signing-key-file="+e.path("jwt.pem"))
	s.process.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	check(s.process.Start())

	for try(func() { s.get("/readyz") }) != nil {
		check(e.ctx.Err())
		time.Sleep(100 * time.Millisecond)
	}
}

func (s *apiServer) stop() {
	if s.process != nil && s.process.Process != nil {
		_ = s.process.Process.Kill()
		_ = s.process.Wait()
	}
}

func (s *apiServer) get(path string) []byte {
	request := must(http.NewRequest("GET", "https://"+s.address+path, nil))
	request.Header.Set("Authorization", "Bearer "+password)
	request.Header.Set("Accept", runtime.ContentTypeProtobuf)

	response := must(s.client.Do(request))
	defer response.Body.Close()
	if response.StatusCode != http.StatusOK {
		panic(response.Status)
	}
	return must(io.ReadAll(response.Body))
}

func (s *apiServer) countPods() (count int) {
	for next := ""; ; {
		var envelope runtime.Unknown
		check(envelope.Unmarshal(s.get("/api/v1/pods?limit=500&continue=" + url.QueryEscape(next))[len("k8s\x00"):]))
		var page core.PodList
		check(page.Unmarshal(envelope.Raw))

		count += len(page.Items)
		if next = page.Continue; next == "" {
			return count
		}
	}
}
