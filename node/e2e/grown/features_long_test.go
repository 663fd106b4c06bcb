//go:build long

package grown

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"vmctl/node/api"
	"vmctl/node/e2e/lab"
)

// fakeLoads gives the nodes the stated fractions of used memory, and idle CPUs.
func (c *cluster) fakeLoads(memory ...float64) {
	c.t.Helper()
	for i, h := range c.Nodes() {
		c.must(lab.FakeHostLoad(c.t.Context(), h, memory[i]))
	}
}

// TestOwnersArePlaced creates guests through one node, with `vm create` and with `apply`.
func TestOwnersArePlaced(t *testing.T) {
	c, site := newCluster(t, 4), filepath.Join(t.TempDir(), "site.yaml")
	c.fakeLoads(0, 0, 0, 0)
	c.run(c.Node("d"), "node maintenance on")
	for i := range 3 {
		c.run(c.A, fmt.Sprintf("vm create typed%d --memory 32M --disk size=16M --protection restart --start", i))
	}
	var documents []string
	for i := range 3 {
		documents = append(documents, fmt.Sprintf("{name: applied%d, state: running, memory: 32M, disks: [{size: 16M}], protection: {level: restart}}\n", i))
	}
	c.must(os.WriteFile(site, []byte(strings.Join(documents, "---\n")), 0o600))
	c.run(c.B, "apply -f "+site)
	c.guests += 6
	owned := map[string]int{}
	for _, v := range c.waitProtected() {
		owned[v.Owner]++
	}
	if owned["a"] != 2 || owned["b"] != 2 || owned["c"] != 2 {
		t.Errorf("the nodes own %v guests", owned)
	}
	if why := c.run(c.A, "ha why typed1"); !strings.Contains(why, "as the owner") || !strings.Contains(why, "d: it is in maintenance") {
		t.Errorf("the choice is not explained:\n%s", why)
	}
	if out := c.run(c.Node("d"), "apply --dry-run -f "+site); strings.Contains(out, "applied") {
		t.Errorf("a second run would change something:\n%s", out)
	}
}

// TestBalanceOverThreeHosts checks that a guest of a full host goes to the emptiest one.
func TestBalanceOverThreeHosts(t *testing.T) {
	c := newLab(t, 3)
	for _, h := range c.Nodes() {
		c.must(h.WriteAgentConfig("thresholds: {balance-memory: 20, balance-after: 2s}\n"))
	}
	c.must(c.FormGrownCluster(t.Context()))
	c.applyLeaseFlag()
	c.run(c.A, "--node b vm create till --memory 256M --disk size=16M --start")
	c.fakeLoads(0.3, 0.6, 0.05)
	c.run(c.B, "balance --auto on")
	c.eventually(func() error {
		v, err := c.A.API().VM(t.Context(), "till")
		if err == nil && (v.Owner != "c" || v.State != "running") {
			err = fmt.Errorf("till is %s on %s:\n%s", v.State, v.Owner, c.run(c.A, "balance"))
		}
		return err
	})
}

// TestServiceAddressOnThreeHosts checks that one host at a time answers for a virtual IP, through two power cuts.
func TestServiceAddressOnThreeHosts(t *testing.T) {
	const address = "10.77.0.80"
	c := newCluster(t, 3)
	c.run(c.A, "balance service set web "+address+"/24 --bridge br0 --port 80 --to "+lab.GuestAddr)
	holder := func() (found *lab.Host) {
		c.eventually(func() error {
			services, err := api.LoadClient{Client: c.LiveNodes()[0].API()}.Services(t.Context())
			if err != nil || len(services) != 1 || c.Node(services[0].Node) == nil || c.Node(services[0].Node).HasAgentExited() {
				return fmt.Errorf("the services are %+v: %v", services, err)
			}
			found = c.Node(services[0].Node)
			return nil
		})
		return found
	}
	holder()
	probe, err := lab.StartARPProbe(c.Lab, address)
	c.must(err)
	defer probe.Close()
	for want := 1; want <= 3; want++ {
		if want > 1 {
			c.powerCut(holder())
		}
		c.eventually(func() error {
			if got := probe.ResponderMACs(); len(got) != want {
				return fmt.Errorf("the address was answered by %q in sequence; want %d responders", got, want)
			}
			return nil
		})
	}
}

// TestExternalEtcd grows a pair on Debian's etcd, which demands a client certificate.
func TestExternalEtcd(t *testing.T) {
	c, ctx, dir := newLab(t, 3), t.Context(), t.TempDir()
	cert, key, url := dir+"/etcd.crt", dir+"/etcd.key", "https://"+lab.SwitchAddr+":2379"
	out, err := exec.Command("openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-subj", "/CN=etcd",
		"-addext", "subjectAltName=IP:"+lab.SwitchAddr, "-keyout", key, "-out", cert).CombinedOutput()
	if err != nil {
		t.Fatalf("openssl: %v: %s", err, out)
	}
	etcd := exec.Command("ip", "netns", "exec", c.SwitchNetNamespace(), "etcd", "--data-dir", dir+"/data", "--listen-client-urls", url, "--advertise-client-urls", url,
		"--listen-peer-urls", "http://"+lab.SwitchAddr+":2380", "--cert-file", cert, "--key-file", key, "--trusted-ca-file", cert, "--client-cert-auth")
	c.must(etcd.Start())
	defer func() { _ = etcd.Process.Kill(); _ = etcd.Wait() }()
	for _, h := range c.Nodes() {
		c.must(h.PowerOn(ctx))
	}
	c.run(c.A, "cluster init lab")
	c.must(c.B.JoinVia(ctx, c.A))
	grow := "cluster grow --etcd " + url + " --etcd-ca " + cert
	c.expectRefusal(c.A, grow, "Nothing has changed")
	c.runSoon(c.A, grow+" --etcd-cert "+cert+" --etcd-key "+key)
	c.applyLeaseFlag()
	third := c.Node("c")
	c.must(third.JoinVia(ctx, c.B))
	c.startFirmwareGuest(third, "till", "restart")
	c.waitProtected()
	if members := c.signalEtcd(0); members > 0 {
		t.Errorf("the nodes run %d etcd members of their own", members)
	}
	c.must(etcd.Process.Kill())
	c.expectRefusal(c.B, "vm create other --memory 32M", "etcd is unavailable")
	c.run(c.B, "cluster rebuild")
	c.must(c.A.WaitForEtcd(ctx, patience))
	c.startFirmwareGuest(c.A, "other", "restart")
}
