module quorate/tests/kubernetes/workload

go 1.24.0
