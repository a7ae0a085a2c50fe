#!/usr/bin/env python3
"""Prints dashboard.json for Grafana: packaging/monitoring/dashboard.py > packaging/monitoring/dashboard.json"""
import json

JOB = 'job=~"$job", instance=~"$instance"'


def p99(metric, by="instance"):
    return f'histogram_quantile(0.99, sum by ({by}, le) (rate({metric}_bucket{{{JOB}}}[$__rate_interval])))'


def rate(metric, by="instance", more=""):
    return f"sum by ({by}) (rate({metric}{{{JOB}{more}}}[$__rate_interval]))"


# Title, unit, what it says, and queries with their legends; a row's name stands alone.
PANELS = [
    "Overview",
    ("Members up", "none", "Number of members that Prometheus can scrape.", [(f"sum(up{{{JOB}}})", "")]),
    ("Members with a leader", "none", "In a healthy cluster this equals the number of members.", [(f"sum(etcd_server_has_leader{{{JOB}}})", "")]),
    ("Leader changes in the last hour", "none", "More than a few usually indicates a slow disk, a slow network or too little CPU.",
     [(f"max(increase(etcd_server_leader_changes_seen_total{{{JOB}}}[1h]))", "")]),
    ("Keys", "short", "Number of keys in the default keyspace.", [(f"max(etcd_debugging_mvcc_keys_total{{{JOB}}})", "")]),
    "Clients",
    ("Request rate", "reqps", "Completed gRPC requests per second, by method.", [(rate("grpc_server_handled_total", "grpc_method") + " > 0", "{{grpc_method}}")]),
    ("Error rate", "reqps", "Failed gRPC requests per second, by status code. Includes client errors such as invalid arguments.",
     [(rate("grpc_server_handled_total", "grpc_code", ', grpc_code!="OK"') + " > 0", "{{grpc_code}}")]),
    ("Watchers", "short", "Watchers on each member. Slow watchers are those that are behind the current revision.",
     [(f"etcd_debugging_mvcc_watcher_total{{{JOB}}}", "{{instance}}"), (f"etcd_debugging_mvcc_slow_watcher_total{{{JOB}}} > 0", "{{instance}} slow")]),
    ("Client traffic", "Bps", "Bytes per second sent to and received from clients.",
     [(rate("etcd_network_client_grpc_sent_bytes_total"), "{{instance}} sent"), (rate("etcd_network_client_grpc_received_bytes_total"), "{{instance}} received")]),
    "Disk and network",
    ("WAL fsync latency (p99)", "s", "Every write waits for an fsync. Aim for less than 10 ms; QuorateSlowDisk fires above 50 ms.", [(p99("etcd_disk_wal_fsync_duration_seconds"), "{{instance}}")]),
    ("Peer round-trip time (p99)", "s", "This should stay well below --heartbeat-interval.", [(p99("etcd_network_peer_round_trip_time_seconds", "instance, To"), "{{instance}} to {{To}}")]),
    ("DB size in use and quota", "bytes", "Bytes of the store that hold data. The store file can be larger, because it also contains free pages.",
     [(f"etcd_mvcc_db_total_size_in_use_in_bytes{{{JOB}}}", "{{instance}}"), (f"max(etcd_server_quota_backend_bytes{{{JOB}}})", "quota")]),
    ("Apply lag", "short", "Raft entries that are committed but not yet applied on each member.",
     [(f"etcd_server_proposals_committed_total{{{JOB}}} - etcd_server_proposals_applied_total{{{JOB}}}", "{{instance}}")]),
    "Process",
    ("CPU usage", "percentunit", "CPU time of each member. 100% is one core.", [(rate("process_cpu_seconds_total"), "{{instance}}")]),
    ("Memory usage", "bytes", "Resident memory of each member.", [(f"process_resident_memory_bytes{{{JOB}}}", "{{instance}}")]),
]

source = {"type": "prometheus", "uid": "${datasource}"}
panels, y, column, height = [], 0, 0, 0
for panel in PANELS:
    if isinstance(panel, str):
        y, column = y + (height if column else 0), 0
        panels.append({"type": "row", "title": panel, "collapsed": False, "panels": [], "gridPos": {"x": 0, "y": y, "w": 24, "h": 1}})
        y, is_stat = y + 1, panel == "Overview"
        continue
    title, unit, description, queries = panel
    width, height = (6, 4) if is_stat else (12, 8)
    if column + width > 24:
        y, column = y + height, 0
    targets = [{"datasource": source, "expr": expr, "legendFormat": legend, "refId": chr(65 + at)} for at, (expr, legend) in enumerate(queries)]
    panels.append({
        "type": "stat" if is_stat else "timeseries", "title": title, "description": description, "datasource": source,
        "targets": targets, "gridPos": {"x": column, "y": y, "w": width, "h": height},
        "fieldConfig": {"defaults": {"unit": unit, "min": 0}, "overrides": []},
        "options": {} if is_stat else {"tooltip": {"mode": "multi", "sort": "desc"}, "legend": {"displayMode": "list", "placement": "bottom"}},
    })
    column += width
for at, panel in enumerate(panels, 1):
    panel["id"] = at


def variable(name, label, query):
    return {"name": name, "label": label, "type": "query", "datasource": source, "query": query, "definition": query,
            "refresh": 2, "includeAll": True, "multi": True, "allValue": ".+", "current": {"text": "All", "value": "$__all"}}


print(json.dumps({
    "uid": "quorate", "title": "Quorate", "tags": ["quorate", "etcd"], "schemaVersion": 39, "editable": True, "refresh": "30s",
    "time": {"from": "now-3h", "to": "now"}, "timezone": "browser", "panels": panels,
    "templating": {"list": [
        {"name": "datasource", "label": "Data source", "type": "datasource", "query": "prometheus", "current": {}},
        variable("job", "Job", "label_values(etcd_server_has_leader, job)"),
        variable("instance", "Instance", 'label_values(etcd_server_has_leader{job=~"$job"}, instance)'),
    ]},
}, indent=1))
