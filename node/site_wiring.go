package node

import (
	"context"
	"net"

	"vmctl/node/api"
	"vmctl/node/cluster"
	"vmctl/node/service/site"
	"vmctl/node/unlock"
	"vmctl/vm/specs"
)

// wireSite builds what shares this host's settings with the site, and follows the other hosts'.
func (n *Node) wireSite(_ context.Context, p *parts) error {
	p.pools.IsEncryptedAt = n.env.IsEncrypted
	p.pools.LocalMount = unlock.GuestsMountOf(n.config.StateDir)
	n.base.Peers.SetEncryptionCheck(p.pools.IsStateEncrypted)
	shared := site.New(n.base, n.settings, site.Deps{
		Notifier: n.notifier, Pools: p.pools, Storage: p.storage, BackupDirs: p.catalog.Directories,
		Console: p.console.OwnOptions, IsConsoleDisabled: p.console.WasDisabled, Capabilities: n.advertisedCapabilities,
	})
	n.hardware.RememberedCapabilities = n.settings.CapabilitiesOf
	n.backend.Membership = site.Membership{ClusterManager: n.backend.Membership, Site: shared}
	n.backend.Access = site.Access{AccessManager: n.backend.Access, Site: shared}
	n.backend.Monitoring = shared
	n.runService(shared.Run)

	eraser := &site.SecretEraser{Base: n.base}
	n.runService(eraser.Run)
	return nil
}

// advertisedCapabilities returns the field QEMU of this node's info, without the cost of the other fields.
func (n *Node) advertisedCapabilities() specs.QEMUCapabilities {
	info := cluster.NodeInfo{QEMU: n.hardware.Host.Capabilities.CachedCapabilities()}
	n.env.Advertise(&info)
	return info.QEMU
}

// siteConsoles returns the other hosts' consoles. Nodes that listen on loopback share one host, and so cannot share a port.
func (n *Node) siteConsoles() []api.ConsoleOptions {
	host, _, _ := net.SplitHostPort(n.listener.Addrs().First())
	if net.ParseIP(host).IsLoopback() {
		return nil
	}
	return n.settings.Consoles()
}
