package lab

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"time"

	"github.com/google/uuid"
)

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
	return h.runInNamespace(ctx, "nft", "add table inet lab; add chain inet lab out { type filter hook output priority 0; }; add rule inet lab out ip daddr "+SwitchAddr+" tcp dport { 3300, 6800-7300 } drop")
}

// ReconnectCeph undoes CutOffCeph.
func (h *Host) ReconnectCeph(ctx context.Context) error {
	return h.runInNamespace(ctx, "nft", "flush chain inet lab out")
}
