package grown

import (
	"fmt"
	"slices"

	"vmctl/node/api"
	"vmctl/packaging/lab"
)

// Each node learns of a change at its own time, and takes seconds to notice a dead host. The helpers in this file
// therefore ask every node, and compare the answers with what the test has done to the hosts.

// connected returns the nodes that run, except those that the test has set apart.
func (c *cluster) connected() []*lab.Host {
	return slices.DeleteFunc(c.LiveNodes(), func(h *lab.Host) bool { return h == c.apart })
}

// agreedViews returns the status of each connected member of the cluster. It fails unless each of them
// reaches exactly the connected nodes.
func (c *cluster) agreedViews() (views []api.Status, _ error) {
	connected := c.connected()
	for _, h := range connected {
		view, err := h.API().Status(c.t.Context())
		if err != nil {
			return nil, err
		}
		if view.Cluster == nil { // a spare host
			continue
		}
		for _, m := range view.Cluster.Members {
			if m.Reachable != slices.Contains(connected, c.Node(m.Name)) {
				return nil, fmt.Errorf("%s is wrong about %s: reachable: %t", h.Name, m.Name, m.Reachable)
			}
		}
		views = append(views, view)
	}
	return views, nil
}

func (c *cluster) waitNoticed() {
	c.t.Helper()
	c.eventually(func() error { _, err := c.agreedViews(); return err })
}

// powerOn starts hosts, and waits until they and the others have found each other.
func (c *cluster) powerOn(hosts ...*lab.Host) {
	c.t.Helper()
	for _, h := range hosts {
		c.must(h.PowerOn(c.t.Context()))
	}
	c.waitNoticed()
}

// lose cuts the power of hosts, and waits until the others have noticed.
func (c *cluster) lose(hosts ...*lab.Host) {
	c.t.Helper()
	for _, h := range hosts {
		c.powerCut(h)
	}
	c.waitNoticed()
}

// waitProtected waits until every node reports that all guests are protected, and knows their owners.
// It returns the guests by name, as their owners see them.
func (c *cluster) waitProtected() (guests map[string]api.VM) {
	c.t.Helper()
	c.eventually(func() (err error) {
		if guests, err = c.WaitUntilProtected(c.t.Context(), c.guests, patience); err != nil {
			return err
		}
		views, err := c.agreedViews()
		for _, view := range views {
			if !view.Protected {
				return fmt.Errorf("%s reports: %s", view.Node.Name, view.Summary)
			}
			for name, v := range guests {
				if !slices.ContainsFunc(view.VMs, func(seen api.VM) bool { return seen.Name == name && seen.Owner == v.Owner }) {
					return fmt.Errorf("%s does not know that %s owns %s", view.Node.Name, v.Owner, name)
				}
			}
		}
		return err
	})
	return guests
}

// waitForEtcd waits until every node knows the same members of etcd, all of them on connected hosts. One node
// alone may describe a former etcd.
func (c *cluster) waitForEtcd() {
	c.t.Helper()
	c.eventually(func() error {
		views, err := c.agreedViews()
		for _, view := range views {
			if err := lab.CheckEtcdComplete(*view.Cluster); err != nil {
				return err
			}
			if first := views[0].Cluster; !slices.Equal(view.Cluster.Etcd.Members, first.Etcd.Members) {
				return fmt.Errorf("%s knows the etcd members %v, but %s knows %v", view.Node.Name, view.Cluster.Etcd.Members, first.Self, first.Etcd.Members)
			}
		}
		return err
	})
}

// waitFailedOver waits until every node knows that a guest runs on another host than before.
func (c *cluster) waitFailedOver(name string, former *lab.Host) {
	c.t.Helper()
	for _, h := range c.connected() {
		c.eventually(func() error {
			v, err := h.API().VM(c.t.Context(), name)
			if err == nil && (v.Owner == former.Name || v.State != "running") {
				err = fmt.Errorf("%s sees %s %s on %s", h.Name, name, v.State, v.Owner)
			}
			return err
		})
	}
}

// waitForPair waits until all guests are protected, and one of them has the given hosts.
func (c *cluster) waitForPair(name string, owner, replica *lab.Host) api.VM {
	c.t.Helper()
	var v api.VM
	c.eventually(func() error {
		if v = c.waitProtected()[name]; v.Owner != owner.Name || v.Replica.Node != replica.Name {
			return fmt.Errorf("%s runs on %s and has its replica on %s", name, v.Owner, v.Replica.Node)
		}
		return nil
	})
	return v
}
