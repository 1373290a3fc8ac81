scrape_configs:
  - job_name: grapevine
    scrape_interval: 15s
    authorization:
      credentials_file: grapevine.token
    file_sd_configs:
      - files: [grapevine.json]
