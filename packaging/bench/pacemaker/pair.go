package pacemaker

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"vmctl/packaging/lab"
)

const (
	// GuestUUID is the UUID of the libvirt domain.
	GuestUUID = "6d2f4b0e-5c1d-4f0a-9a57-1f3f5a1c7e11"

	sharedMount = "/shared" // mount point of the shared directory in the containers
	waitTimeout = 3 * time.Minute
)

// Cluster is a two-node Pacemaker cluster with one guest.
type Cluster struct {
	*lab.Lab
	tree      string
	sharedDir string // path of the shared directory outside the containers
	power     *powerSwitch
}

// StartCluster creates the lab network, boots both hosts from the given root file system and starts
// the guest.
func StartCluster(ctx context.Context, rootFS string, guest lab.GuestBootFiles, timing CorosyncTiming) (_ *Cluster, err error) {
	l, err := lab.New(ctx, "", func(string, ...any) {})
	if err != nil {
		return nil, err
	}
	p := &Cluster{Lab: l, tree: rootFS, sharedDir: filepath.Join(l.Dir, "shared")}
	defer func() {
		if err != nil {
			err = errors.Join(err, p.Close())
		}
	}()
	if err := p.startSwitch(); err != nil {
		return nil, err
	}
	if err := errors.Join(os.Mkdir(p.sharedDir, 0o755), p.writeConfig(timing), p.writeGuest(guest)); err != nil {
		return nil, err
	}
	for _, h := range []*lab.Host{p.A, p.B} {
		if err := errors.Join(p.writeLayer(h), p.PowerOn(ctx, h)); err != nil {
			return nil, err
		}
	}
	if err := p.form(ctx); err != nil {
		return nil, fmt.Errorf("form pacemaker's cluster: %w", err)
	}
	return p, nil
}

// Close stops the power switch and tears down the lab.
func (p *Cluster) Close() error {
	var err error
	if p.power != nil {
		err = p.power.close()
	}
	return errors.Join(p.Lab.Close(), err)
}

// form waits for both nodes to join, loads the cluster configuration (CIB) and waits until the
// guest is started.
func (p *Cluster) form(ctx context.Context) error {
	if err := p.waitOnline(ctx, p.A); err != nil {
		return err
	}
	for _, h := range []*lab.Host{p.A, p.B} {
		// Warm libvirt's cache of QEMU capabilities.
		if out, err := p.run(ctx, h, "virsh", "-q", "-c", "qemu:///system", "domcapabilities", "--virttype", "qemu"); err != nil {
			return fmt.Errorf("libvirt on %s: %w: %s", h.Name, err, out)
		}
	}
	_, port, err := net.SplitHostPort(p.power.listener.Addr().String())
	if err != nil {
		return err
	}
	cib, err := renderFile("cib.xml", "SWITCH", lab.SwitchAddr, "PORT", port, "GUEST", lab.GuestName)
	if err != nil {
		return err
	}
	if err := writeFile(filepath.Join(p.sharedDir, "cib.xml"), cib, 0o644); err != nil {
		return err
	}
	if out, err := p.run(ctx, p.A, "cibadmin", "--replace", "--scope", "configuration", "--xml-file", sharedMount+"/cib.xml"); err != nil {
		return fmt.Errorf("configure: %w: %s", err, out)
	}
	return p.WaitSettled(ctx, p.A)
}

// WaitSettled waits until host h sees both nodes online and Pacemaker has no pending actions.
func (p *Cluster) WaitSettled(ctx context.Context, h *lab.Host) error {
	if err := p.waitOnline(ctx, h); err != nil {
		return err
	}
	if out, err := p.run(ctx, h, "crm_resource", "--wait", "--timeout=120s"); err != nil {
		return fmt.Errorf("wait for pacemaker: %w: %s", err, out)
	}
	return nil
}

func (p *Cluster) waitOnline(ctx context.Context, h *lab.Host) error {
	return lab.Eventually(ctx, waitTimeout, func() error {
		out, err := p.run(ctx, h, "crm_mon", "-1")
		if err != nil || !strings.Contains(out, "Online: [ a b ]") {
			time.Sleep(500 * time.Millisecond) // polling costs the hosts CPU time
			return fmt.Errorf("host %s does not see both online: %v: %s", h.Name, err, out)
		}
		return nil
	})
}

// GuestOwner returns the host that runs the guest and the other host. It fails unless exactly one
// host runs the guest.
func (p *Cluster) GuestOwner(ctx context.Context) (owner, other *lab.Host, err error) {
	switch a, b := p.A.ActiveQEMUPID(ctx, GuestUUID), p.B.ActiveQEMUPID(ctx, GuestUUID); {
	case a != 0 && b == 0:
		return p.A, p.B, nil
	case b != 0 && a == 0:
		return p.B, p.A, nil
	default:
		return nil, nil, errors.New("the guest runs on " + strconv.Itoa(min(a, 1)+min(b, 1)) + " hosts")
	}
}
