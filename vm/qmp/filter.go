package qmp

import (
	"context"
	"errors"
	"fmt"
)

// NICOutputRedirector redirects the frames that a NIC sends to another process, which sends back
// those that may leave the host. It is the QEMU side of output buffering.
type NICOutputRedirector struct {
	Name           string // prefix of the QEMU object and chardev IDs
	Netdev         string // ID of the NIC's backend
	FromQEMUSocket string // unix socket on which QEMU emits each frame
	ToQEMUSocket   string // unix socket on which QEMU reinjects frames
}

// chardevIDs returns the IDs of the filter's two chardevs.
func (f NICOutputRedirector) chardevIDs() (out, in string) { return f.Name + "-out", f.Name + "-in" }

// OpenSockets makes QEMU listen on the filter's sockets, without filtering yet. Sockets that already
// exist are left alone.
func (f NICOutputRedirector) OpenSockets(ctx context.Context, c Executor) error {
	existing, err := qomList(ctx, c, "/chardevs")
	if err != nil {
		return err
	}
	out, in := f.chardevIDs()
	for name, path := range map[string]string{out: f.FromQEMUSocket, in: f.ToQEMUSocket} {
		if existing[name] {
			continue
		}
		err := c.Execute(ctx, "chardev-add", map[string]any{"id": name, "backend": map[string]any{
			"type": "socket", "data": map[string]any{
				"addr":   map[string]any{"type": "unix", "data": map[string]any{"path": path}},
				"server": true, "wait": false,
			},
		}}, nil)
		if err != nil {
			return err
		}
	}
	return nil
}

// redirectorIDs returns the IDs of the two filter-redirector objects. One diverts all frames from
// the NIC, and the other injects the released frames.
func (f NICOutputRedirector) redirectorIDs() (divert, inject string) {
	return f.Name + "-give", f.Name + "-take"
}

// AddFilters starts filtering. While nothing is connected to the filter's sockets, the NIC's frames
// are dropped. Call it again after reconnecting.
func (f NICOutputRedirector) AddFilters(ctx context.Context, c Executor) error {
	existing, err := qomList(ctx, c, "/objects")
	if err != nil {
		return err
	}
	out, in := f.chardevIDs()
	divert, inject := f.redirectorIDs()
	// Recreate the redirector that injects released frames, because it ignores a second connection
	// to its socket. No frame escapes meanwhile: the other redirector, which diverts all outgoing
	// frames to the agent, stays in place and sees them first.
	if existing[inject] {
		if err := c.Execute(ctx, "object-del", map[string]any{"id": inject}, nil); err != nil {
			return err
		}
	}
	if err := f.addRedirector(ctx, c, inject, "indev", in, "head"); err != nil || existing[divert] {
		return err
	}
	return f.addRedirector(ctx, c, divert, "outdev", out, "tail")
}

func (f NICOutputRedirector) addRedirector(ctx context.Context, c Executor, name, property, chardev, position string) error {
	return c.Execute(ctx, "object-add", map[string]any{
		"qom-type": "filter-redirector", "id": name, "netdev": f.Netdev,
		"queue":  "rx", // from the backend's view: frames sent by the NIC
		property: chardev, "position": position, "vnet_hdr_support": true,
	}, nil)
}

// Remove deletes whichever of the filter's redirectors and sockets exist.
func (f NICOutputRedirector) Remove(ctx context.Context, c Executor) error {
	divert, inject := f.redirectorIDs()
	out, in := f.chardevIDs()
	var errs error
	for _, kind := range []struct {
		path, remove string
		names        []string
	}{{"/objects", "object-del", []string{divert, inject}}, {"/chardevs", "chardev-remove", []string{out, in}}} {
		existing, err := qomList(ctx, c, kind.path)
		if err != nil {
			return err
		}
		for _, name := range kind.names {
			if existing[name] {
				errs = errors.Join(errs, c.Execute(ctx, kind.remove, map[string]any{"id": name}, nil))
			}
		}
	}
	return errs
}

// qomList returns the set of names below a path in the QOM tree.
func qomList(ctx context.Context, c Executor, path string) (map[string]bool, error) {
	var found []struct {
		Name string `json:"name"`
	}
	if err := c.Execute(ctx, "qom-list", map[string]any{"path": path}, &found); err != nil {
		return nil, fmt.Errorf("list QEMU's objects in %s: %w", path, err)
	}
	names := map[string]bool{}
	for _, f := range found {
		names[f.Name] = true
	}
	return names, nil
}
