package lab

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os/exec"
	"strings"
)

// AddDirectCable connects the two nodes with a second link, eth1, which becomes their preferred
// path. It must be called before the hosts start.
func (l *Lab) AddDirectCable(ctx context.Context) error {
	return l.addDirectCable(ctx, "10.78.0.", subnetSuffix)
}

// AddDirectIPv6Cable is like AddDirectCable, but the link has only IPv6 addresses.
func (l *Lab) AddDirectIPv6Cable(ctx context.Context) error {
	return l.addDirectCable(ctx, "fd78::", "/64 nodad")
}

func (l *Lab) addDirectCable(ctx context.Context, prefix, suffix string) error {
	s := l.switchNS()
	script := []string{"ip -n " + s + " link add sw1 type bridge stp_state 0 forward_delay 0", "ip -n " + s + " link set sw1 up"}
	for _, h := range []*Host{l.A, l.B} {
		h.DirectAddr = strings.Replace(h.Addr, "10.77.0.", prefix, 1)
		script = append(script,
			"ip -n "+s+" link add d"+h.Name+" type veth peer name eth1 netns "+h.ns,
			"ip -n "+s+" link set d"+h.Name+" master sw1 up",
			"ip -n "+h.ns+" addr add "+h.DirectAddr+suffix+" dev eth1",
			"ip -n "+h.ns+" link set eth1 up",
		)
	}
	return runScript(ctx, script)
}

// UnplugDirectCable takes the carrier from both ends of the direct cable.
func (l *Lab) UnplugDirectCable(ctx context.Context) error {
	return errors.Join(l.A.setDirectLink(ctx, "down"), l.B.setDirectLink(ctx, "down"))
}

// PlugDirectCable undoes UnplugDirectCable.
func (l *Lab) PlugDirectCable(ctx context.Context) error {
	return errors.Join(l.A.setDirectLink(ctx, "up"), l.B.setDirectLink(ctx, "up"))
}

// setDirectLink sets the host's end of the direct cable "up" or "down", if it has one.
func (h *Host) setDirectLink(ctx context.Context, state string) error {
	if h.DirectAddr == "" {
		return nil
	}
	return runScript(ctx, []string{"ip -n " + h.lab.switchNS() + " link set d" + h.Name + " " + state})
}

// listenAddrs returns the agent's addresses in order of preference, for --listen.
func (h *Host) listenAddrs() string {
	if h.DirectAddr == "" {
		return h.Addr + ":7440"
	}
	return net.JoinHostPort(h.DirectAddr, "7440") + "," + h.Addr + ":7440"
}

// CutBehindSwitch detaches the host's switch port from the LAN, but leaves the host its carrier, as
// when a media converter or the switch's own uplink fails. Call it with false to undo that.
func (h *Host) CutBehindSwitch(ctx context.Context, cut bool) error {
	master := "master sw0"
	if cut {
		master = "nomaster"
	}
	return runScript(ctx, []string{"ip -n " + h.lab.switchNS() + " link set p" + h.Name + " " + master})
}

// RecreateBridge deletes and recreates a host's bridge, as restarting its network service would.
func RecreateBridge(ctx context.Context, h *Host) error {
	return runScript(ctx, []string{
		"ip -n " + h.ns + " link del br0",
		"ip -n " + h.ns + " link add br0 type bridge stp_state 0 forward_delay 0",
		"ip -n " + h.ns + " link set eth0 master br0 up",
		"ip -n " + h.ns + " addr add " + h.Addr + subnetSuffix + " dev br0",
		"ip -n " + h.ns + " link set br0 up",
	})
}

// CheckGuestOnBridge fails unless a guest's NIC is attached to the host's bridge.
func CheckGuestOnBridge(ctx context.Context, h *Host) error {
	out, err := exec.CommandContext(ctx, "ip", "-n", h.ns, "-o", "link", "show", "master", "br0").Output()
	if err == nil && !strings.Contains(string(out), ": vmc") {
		err = fmt.Errorf("on %s no guest is on the bridge: %s", h.Name, out)
	}
	return err
}

// setLink sets the host's switch port "up" or "down".
func (h *Host) setLink(ctx context.Context, state string) error {
	return runScript(ctx, []string{"ip -n " + h.lab.switchNS() + " link set p" + h.Name + " " + state})
}

// UnplugNetwork disconnects the host from the test network, as if its cable were pulled.
func (h *Host) UnplugNetwork(ctx context.Context) error { return h.setLink(ctx, "down") }

// PlugNetwork reconnects the host to the test network.
func (h *Host) PlugNetwork(ctx context.Context) error { return h.setLink(ctx, "up") }

// endARPLookups drops the lookups by and for a host that was off. Their last second would fail a new connection with "no route to
// host". A real host takes longer than that to boot.
func (h *Host) endARPLookups(ctx context.Context) error {
	script := []string{"ip -n " + h.ns + " neigh flush nud incomplete"}
	for _, other := range h.lab.Hosts() {
		script = append(script, "ip -n "+other.ns+" neigh flush nud incomplete to "+h.Addr)
	}
	return runScript(ctx, script)
}

// dropFrom drops all packets that arrive from another host.
func (h *Host) dropFrom(ctx context.Context, from *Host) error {
	h.commandMu.RLock()
	defer h.commandMu.RUnlock()
	return h.runInNamespace(ctx, "nft", "add table inet lab; add chain inet lab in { type filter hook input priority 0; }; "+
		"add rule inet lab in ip saddr "+from.Addr+" drop")
}

// DropPacketsFrom drops all packets that arrive from another host, in that direction only, until
// Lab.HealFaults is called.
func (h *Host) DropPacketsFrom(ctx context.Context, from *Host) error { return h.dropFrom(ctx, from) }

// LimitBandwidth limits the host's link to the given bits per second in each direction.
func (h *Host) LimitBandwidth(ctx context.Context, bitsPerSecond int) error {
	h.commandMu.RLock()
	defer h.commandMu.RUnlock()
	// The burst size covers at least one millisecond of traffic. A smaller token bucket does not
	// reach its rate. It also makes the kernel split TCP segments into small packets, which costs
	// CPU time that hosts and guests need.
	shape := fmt.Sprintf(" root tbf rate %dbit burst %d latency 500ms", bitsPerSecond, max(32<<10, bitsPerSecond/8/1000))
	return runScript(ctx, []string{
		"tc -n " + h.lab.switchNS() + " qdisc replace dev p" + h.Name + shape,
		"tc -n " + h.ns + " qdisc replace dev eth0" + shape,
	})
}

// RemoveBandwidthLimit undoes LimitBandwidth.
func (h *Host) RemoveBandwidthLimit(ctx context.Context) error {
	h.commandMu.RLock()
	defer h.commandMu.RUnlock()
	for ns, dev := range map[string]string{h.lab.switchNS(): "p" + h.Name, h.ns: "eth0"} {
		out, err := exec.CommandContext(ctx, "tc", "-n", ns, "qdisc", "show", "dev", dev).Output()
		if err != nil {
			return fmt.Errorf("look at %s of host %s: %w", dev, h.Name, err)
		}
		if !strings.Contains(string(out), "tbf") {
			continue
		}
		if err := runScript(ctx, []string{"tc -n " + ns + " qdisc del dev " + dev + " root"}); err != nil {
			return err
		}
	}
	return nil
}

// TapDevices returns the names of the host's tap devices.
func (h *Host) TapDevices(ctx context.Context) ([]string, error) {
	out, err := exec.CommandContext(ctx, "ip", "-n", h.ns, "-br", "link", "show", "type", "tun").Output()
	if err != nil {
		return nil, fmt.Errorf("tap devices of host %s: %w", h.Name, err)
	}
	var taps []string
	for line := range strings.Lines(string(out)) {
		taps = append(taps, strings.Fields(line)[0])
	}
	return taps, nil
}
