package lab

import (
	"context"
	"errors"
	"net"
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
