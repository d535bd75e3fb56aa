#cloud-config
# Baseline: sets up a node without an agent, using packages, an fstab entry, a script and a service.
package_update: true
packages: [cifs-utils, jq]
write_files:
- path: /etc/morpheus/node-info.json
  content: |
    {"forest_id": "grove", "node_id": "grove-node-1"}
- path: /usr/local/bin/register-node
  permissions: '0755'
  content: |
    #!/bin/sh
    set -e
    ip=$(ip -6 -o addr show scope global | awk '{ sub("/.*", "", $4); print $4; exit }')
    exec 9>/mnt/forest/registry.json.lock
    flock 9
    jq --arg ip "$ip" '.nodes.grove = ((.nodes.grove // []) | map(select(.id != "grove-node-1"))) +
      [{id: "grove-node-1", ip: $ip, forest_id: "grove", status: "active"}]' \
      /mnt/forest/registry.json >/mnt/forest/registry.json.new
    mv /mnt/forest/registry.json.new /mnt/forest/registry.json
- path: /etc/systemd/system/nimsforest.service
  content: |
    [Unit]
    After=network-online.target remote-fs.target
    [Service]
    ExecStart=/opt/nimsforest/bin/nats-server -js -sd /var/lib/nimsforest/jetstream -m 8222
    Restart=always
    [Install]
    WantedBy=multi-user.target
runcmd:
- mkdir -p /mnt/forest /opt/nimsforest/bin /var/lib/nimsforest/jetstream
- echo "//box.test/backup/morpheus /mnt/forest cifs vers=3.1.1,seal,username=USERNAME,password=PASSWORD,_netdev 0 0" >>/etc/fstab
- mount /mnt/forest
- install -m 755 /mnt/forest/bin/nats-server /opt/nimsforest/bin/
- /usr/local/bin/register-node
- systemctl daemon-reload
- systemctl enable --now nimsforest
