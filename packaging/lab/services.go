package lab

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/google/uuid"
)

// WebhookReceiver is an HTTP server on the test network that records the agents' notifications.
type WebhookReceiver struct {
	server *http.Server
	done   chan struct{}

	mu       sync.Mutex
	since    time.Time // earlier events are ignored
	received []string
}

const webhookPort = 9001

// StartWebhookReceiver starts a WebhookReceiver and configures both nodes to notify it from the
// next start of their agents.
func (l *Lab) StartWebhookReceiver() (*WebhookReceiver, error) {
	e := &WebhookReceiver{done: make(chan struct{})}
	e.server = &http.Server{Handler: http.HandlerFunc(e.handle), ReadHeaderTimeout: 10 * time.Second}
	var listener net.Listener
	err := l.inSwitch(func() (err error) {
		listener, err = net.Listen("tcp", fmt.Sprintf("%s:%d", SwitchAddr, webhookPort))
		return err
	})
	if err != nil {
		return nil, err
	}
	go func() { defer close(e.done); _ = e.server.Serve(listener) }()
	if err := l.ConfigureWebhook(); err != nil {
		e.Close()
		return nil, err
	}
	return e, nil
}

// ConfigureWebhook replaces the config of both nodes with one that only notifies the
// WebhookReceiver. It takes effect at the next start of their agents.
func (l *Lab) ConfigureWebhook() error {
	text := fmt.Sprintf("notify: [{webhook: 'http://%s:%d/'}]\n", SwitchAddr, webhookPort)
	return errors.Join(l.A.WriteAgentConfig(text), l.B.WriteAgentConfig(text))
}

// handle records one notification as "node kind state".
func (e *WebhookReceiver) handle(w http.ResponseWriter, r *http.Request) {
	var d struct {
		Node, Kind, State string
		Time              time.Time
	}
	if err := json.NewDecoder(r.Body).Decode(&d); err != nil {
		w.WriteHeader(http.StatusBadRequest)
		return
	}
	e.mu.Lock()
	defer e.mu.Unlock()
	if d.Time.Before(e.since) {
		return
	}
	e.received = append(e.received, d.Node+" "+d.Kind+" "+d.State)
}

// CountNotifications returns how often a host has sent a notification of this kind and state. The
// state of an alarm is "on" or "off".
func (e *WebhookReceiver) CountNotifications(h *Host, eventKind, alarmState string) (n int) {
	e.mu.Lock()
	defer e.mu.Unlock()
	for _, line := range e.received {
		if line == h.Name+" "+eventKind+" "+alarmState {
			n++
		}
	}
	return n
}

// ActiveAlarms returns the alarms, as "node kind", that were reported as raised and not yet as
// cleared.
func (e *WebhookReceiver) ActiveAlarms() (open []string) {
	on := map[string]bool{}
	for _, line := range e.Notifications() {
		if alarm, ok := strings.CutSuffix(line, " on"); ok {
			on[alarm] = true
		} else if alarm, ok := strings.CutSuffix(line, " off"); ok {
			delete(on, alarm)
		}
	}
	return slices.Sorted(maps.Keys(on))
}

// Reset discards the recorded notifications. Notifications of earlier events that arrive later are
// ignored too, because agents delay repeated events.
func (e *WebhookReceiver) Reset() {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.since, e.received = time.Now(), nil
}

// Notifications returns all recorded notifications in order, as "node kind state".
func (e *WebhookReceiver) Notifications() []string {
	e.mu.Lock()
	defer e.mu.Unlock()
	return slices.Clone(e.received)
}

// Close stops the server.
func (e *WebhookReceiver) Close() {
	_ = e.server.Close()
	<-e.done
}

// fenceAgent is a fence agent script that powers a lab host off like a switched PDU: it takes the
// host's link down and kills all its processes.
const fenceAgent = `#!/bin/sh
action= plug=
while read -r line; do
  case $line in action=*) action=${line#*=};; plug=*) plug=${line#*=};; esac
done
echo "$(date +%%s.%%N) $action $plug" >>%[2]q
pids() { ip netns pids %[1]q"$plug"; }
case $action in
metadata) cat <<X
<?xml version="1.0" ?>
<resource-agent name="fence_lab"><parameters><parameter name="plug"/></parameters>
<actions><action name="on"/><action name="off"/><action name="reboot"/><action name="status"/></actions></resource-agent>
X
;;
off)
  ip -n %[1]qs link set "p$plug" down
  for i in 1 2 3 4 5; do
    [ -z "$(pids)" ] && exit 0
    for p in $(pids); do kill -9 "$p"; done
    sleep 0.05
  done
  exit 1;;
status) if [ -z "$(pids)" ]; then echo "Status: OFF"; exit 2; fi; echo "Status: ON";;
esac
`

// ConfigureFencing adds a fencing device to the config files of both nodes, so that each can fence
// the other. A later call of ConfigureWebhook overwrites these files and so removes the device.
func (l *Lab) ConfigureFencing() error {
	agent := filepath.Join(l.Dir, "fence_lab")
	if err := os.WriteFile(agent, fmt.Appendf(nil, fenceAgent, l.ID, l.FenceLogPath()), 0o755); err != nil {
		return err
	}
	for h, other := range map[*Host]*Host{l.A: l.B, l.B: l.A} {
		before, err := os.ReadFile(h.config)
		if err != nil {
			return err
		}
		text := fmt.Sprintf("%sfence:\n  agent: %s\n  options:\n    plug: %s\n  timeout: 20s\n", before, agent, other.Name)
		if err := h.WriteAgentConfig(text); err != nil {
			return err
		}
	}
	return nil
}

// FenceLogPath returns the path of a file with one line for each request to the fencing device.
func (l *Lab) FenceLogPath() string { return filepath.Join(l.Dir, "shots") }

// CephPool is the RBD pool of the lab's Ceph cluster, and CephLocation is its location for `vmctl pool add`.
const (
	CephPool     = "guests"
	CephLocation = "rbd:vmctl@" + CephPool
)

const cephConfig = `[global]
fsid = %[1]s
mon host = v2:%[2]s:3300
keyring = %[3]s/keyring
run dir = %[3]s
crash dir = %[3]s
osd pool default size = 1
osd pool default pg autoscale mode = off
osd crush chooseleaf type = 0
mon allow pool size one = true
mon data avail crit = 0
[mon]
mon data = %[3]s/mon
log file = %[3]s/mon.log
mon cluster log file = %[3]s/cluster.log
[osd]
public addr = %[2]s
cluster addr = %[2]s
osd data = %[3]s/osd
log file = %[3]s/osd.log
osd objectstore = memstore
memstore device bytes = 8G
`

// cephSetup starts a monitor and an OSD that keeps its data in memory. The user vmctl has only the
// capabilities that the manual asks for.
const cephSetup = `set -e
cd "$(dirname "$CEPH_CONF")"
mkdir mon osd
ceph-authtool --create-keyring keyring --gen-key -n mon. --cap mon 'allow *'
ceph-authtool keyring --gen-key -n client.admin --cap mon 'allow *' --cap osd 'allow *' --cap mgr 'allow *'
ceph-authtool keyring --gen-key -n client.vmctl --cap mon 'profile rbd' --cap osd "profile rbd pool=$1"
ceph-authtool keyring --gen-key -n osd.0 --cap mon 'allow profile osd' --cap osd 'allow *' --cap mgr 'allow profile osd'
monmaptool --create --fsid "$2" --addv a "[v2:$3:3300]" monmap
ceph-mon --mkfs -i a --monmap monmap --keyring keyring
ceph-mon -i a
ceph osd create "$2"
ceph-osd -i 0 --mkfs --osd-uuid "$2"
ceph-osd -i 0
ceph osd pool create "$1" 8
rbd pool init "$1"
`

func (l *Lab) cephConfig() string { return filepath.Join(l.Dir, "ceph", "ceph.conf") }

// StartCeph starts a single-node Ceph cluster with authentication on the switch's address. It ends with the lab.
func (l *Lab) StartCeph(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, 3*time.Minute)
	defer cancel()
	dir, id := filepath.Dir(l.cephConfig()), uuid.NewString()
	if err := os.Mkdir(dir, 0o700); err != nil {
		return err
	}
	if err := os.WriteFile(l.cephConfig(), fmt.Appendf(nil, cephConfig, id, SwitchAddr, dir), 0o600); err != nil {
		return err
	}
	if out, err := l.CephCommand(ctx, nil, "sh", "-c", cephSetup, "ceph-setup", CephPool, id, SwitchAddr).CombinedOutput(); err != nil {
		return fmt.Errorf("start Ceph: %w: %s", err, out)
	}
	return nil
}

// CephCommand returns a command that uses the lab's Ceph cluster from a host or, if that is nil, from the switch.
func (l *Lab) CephCommand(ctx context.Context, from *Host, args ...string) *exec.Cmd {
	namespace := l.switchNS()
	if from != nil {
		namespace = from.ns
	}
	command := exec.CommandContext(ctx, "ip", append([]string{"netns", "exec", namespace}, args...)...)
	command.Env, command.WaitDelay = append(os.Environ(), "CEPH_CONF="+l.cephConfig()), time.Second
	return command
}

// CutOffCeph drops what the host sends to Ceph, until Lab.HealFaults is called. The host's kernel keeps
// retransmitting it.
func (h *Host) CutOffCeph(ctx context.Context) error {
	return h.runInNamespace(ctx, "nft", "add table inet lab; add chain inet lab out { type filter hook output priority 0; }; "+
		"add rule inet lab out ip daddr "+SwitchAddr+" tcp dport { 3300, 6800-7300 } drop")
}

// ReconnectCeph undoes CutOffCeph.
func (h *Host) ReconnectCeph(ctx context.Context) error {
	return h.runInNamespace(ctx, "nft", "flush chain inet lab out")
}
