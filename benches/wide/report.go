package main

import (
	"cmp"
	"fmt"
	"math"
	"os"
	"slices"
	"text/tabwriter"
	"time"
)

// A row is one workload at one size.
type row struct {
	workload
	scale         int
	quorate, etcd result
}

// problem says why the row's ratios cannot be trusted, or is empty.
func (r row) problem() string {
	switch {
	case r.quorate.err != nil || r.etcd.err != nil:
		return fmt.Sprintf("Quorate: %v; etcd: %v", r.quorate.err, r.etcd.err)
	case r.quorate.tally != r.etcd.tally || r.etcd.tally == 0:
		return fmt.Sprintf("Quorate's tally is %d, and etcd's %d", r.quorate.tally, r.etcd.tally)
	}
	return ""
}

func (r row) String() string {
	if problem := r.problem(); problem != "" {
		return fmt.Sprintf("%-24s x%-2d FAILED: %s", r.name, r.scale, problem)
	}
	return fmt.Sprintf("%-24s x%-2d CPU ratio %6.2f (%.3f s and %.3f s)",
		r.name, r.scale, r.cpuRatio(), r.quorate.cpu.Seconds(), r.etcd.cpu.Seconds())
}

func (r row) cpuRatio() float64  { return ratio(r.etcd.cpu, r.quorate.cpu) }
func (r row) wallRatio() float64 { return ratio(r.etcd.wall, r.quorate.wall) }

func (r result) microsPerOp() float64 { return r.cpu.Seconds() * 1e6 / float64(r.ops) }

func ratio[T int | time.Duration](a, b T) float64 { return float64(a) / float64(b) }

func printTable(all []row) {
	var rows []row
	usual := map[string]row{}
	worst := map[string]float64{}
	for _, r := range all {
		if r.problem() != "" {
			defer fmt.Println(r)
			continue
		}
		rows = append(rows, r)
		if r.scale == 1 {
			usual[r.name] = r
		}
		worst[r.name] = min(cmp.Or(worst[r.name], math.Inf(1)), r.cpuRatio())
	}
	slices.SortStableFunc(rows, func(a, b row) int { return cmp.Compare(worst[a.name], worst[b.name]) })

	fmt.Println("Ratios are etcd's figure divided by Quorate's (Q), so above 1 Quorate is better.")
	fmt.Println("Growth is CPU time per unit of the job, large size over usual size: 1 is proportional.")
	table := tabwriter.NewWriter(os.Stdout, 0, 0, 2, ' ', 0)
	fmt.Fprintln(table, "workload\tsize\tCPU\twall\tp99\tmemory\tstore\tQ growth\tetcd growth\t"+
		"Q µs/op\tetcd µs/op\tQ wall ms\tQ p99 ms\tQ MB\tops\ttally")
	var cpuLogs, wallLogs float64
	for _, r := range rows {
		q, e := r.quorate, r.etcd
		growth := "-\t-"
		if u, ok := usual[r.name]; ok && r.scale != 1 {
			growth = fmt.Sprintf("%.2f\t%.2f",
				q.microsPerOp()/u.quorate.microsPerOp()/r.job, e.microsPerOp()/u.etcd.microsPerOp()/r.job)
		}
		fmt.Fprintf(table, "%s\tx%d\t%.2f\t%.2f\t%.2f\t%.2f\t%.2f\t%s\t%.1f\t%.1f\t%.0f\t%.2f\t%d\t%d\t%d\n",
			r.name, r.scale, r.cpuRatio(), r.wallRatio(), ratio(e.p99, q.p99), ratio(e.peakKB, q.peakKB),
			ratio(e.storeBytes, q.storeBytes), growth, q.microsPerOp(), e.microsPerOp(), q.wall.Seconds()*1e3, q.p99.Seconds()*1e3,
			q.peakKB/1024, q.ops, q.tally)
		cpuLogs += math.Log(r.cpuRatio())
		wallLogs += math.Log(r.wallRatio())
	}
	check(table.Flush())
	n := float64(len(rows))
	fmt.Printf("Geometric mean of %d rows: CPU %.2f, wall %.2f\n", len(rows), math.Exp(cpuLogs/n), math.Exp(wallLogs/n))
}
