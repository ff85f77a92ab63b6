# Scrapes three members and a router, and evaluates rules.yml. Put in your own hosts. docs/monitoring.md has the steps.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - rules.yml

scrape_configs:
  # The rule MemberDown depends on this name.
  - job_name: postgresql
    # If the REST API answers only over HTTPS:
    # scheme: https
    # tls_config: {ca_file: ca.crt}
    static_configs:
      - targets:
          - db1.example.com:8008
          - db2.example.com:8008
          - db3.example.com:8008

  # Standalone routers, which need PATRONI_ROUTER_STATUS_LISTEN=0.0.0.0:7000. Remove this job if you have none. The rule RouterDown depends on its name.
  - job_name: routers
    static_configs:
      - targets:
          - app1.example.com:7000
    # Rules and panels use the label `name`, which only members set themselves.
    relabel_configs:
      - {source_labels: [__address__], target_label: name}

# Without an Alertmanager, alerts only show on Prometheus' own page.
# alerting:
#   alertmanagers:
#     - static_configs:
#         - targets: [alertmanager.example.com:9093]
