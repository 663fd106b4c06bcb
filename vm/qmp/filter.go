package qmp

import (
	"context"
	"errors"
	"fmt"
)

// NetFilter redirects the frames that a NIC sends to another process, which sends back those that
// may leave the host. It is the QEMU side of output buffering.
type Filter struct {
	Name   string // prefix of the QEMU object and chardev IDs
	Netdev string // ID of the NIC's backend
	Out    string // unix socket on which QEMU emits each frame
	In     string // unix socket on which QEMU reinjects frames
}

// chardevIDs returns the IDs of the filter's two chardevs.
func (f Filter) channels() (out, in string) { return f.Name + "-out", f.Name + "-in" }

// Listen makes QEMU listen on the filter's sockets, without filtering yet. Sockets that already
// exist are left alone.
func (f Filter) Listen(ctx context.Context, c Executor) error {
	there, err := list(ctx, c, "/chardevs")
	if err != nil {
		return err
	}
	out, in := f.channels()
	for name, path := range map[string]string{out: f.Out, in: f.In} {
		if there[name] {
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
func (f Filter) ways() (give, take string) { return f.Name + "-give", f.Name + "-take" }

// Add starts filtering. While nothing is connected to the filter's sockets, the NIC's frames are
// dropped. Call Add again after reconnecting.
func (f Filter) Add(ctx context.Context, c Executor) error {
	there, err := list(ctx, c, "/objects")
	if err != nil {
		return err
	}
	out, in := f.channels()
	give, take := f.ways()
	// The injecting redirector ignores a second connection, so it is recreated. A NIC's frames
	// traverse the filter list from the tail, so they cannot bypass the diverting redirector.
	if there[take] {
		if err := c.Execute(ctx, "object-del", map[string]any{"id": take}, nil); err != nil {
			return err
		}
	}
	if err := f.redirect(ctx, c, take, "indev", in, "head"); err != nil || there[give] {
		return err
	}
	return f.redirect(ctx, c, give, "outdev", out, "tail")
}

func (f Filter) redirect(ctx context.Context, c Executor, name, way, channel, position string) error {
	return c.Execute(ctx, "object-add", map[string]any{
		"qom-type": "filter-redirector", "id": name, "netdev": f.Netdev,
		"queue": "rx", // from the backend's view: frames sent by the NIC
		way:     channel, "position": position, "vnet_hdr_support": true,
	}, nil)
}

// Remove deletes whichever of the filter's redirectors and sockets exist.
func (f Filter) Remove(ctx context.Context, c Executor) error {
	give, take := f.ways()
	out, in := f.channels()
	var failed error
	for _, kind := range []struct {
		place, remove string
		names         []string
	}{{"/objects", "object-del", []string{give, take}}, {"/chardevs", "chardev-remove", []string{out, in}}} {
		there, err := list(ctx, c, kind.place)
		if err != nil {
			return err
		}
		for _, name := range kind.names {
			if there[name] {
				failed = errors.Join(failed, c.Execute(ctx, kind.remove, map[string]any{"id": name}, nil))
			}
		}
	}
	return failed
}

// qomList returns the set of names below a path in the QOM tree.
func list(ctx context.Context, c Executor, path string) (map[string]bool, error) {
	var found []struct {
		Name string `json:"name"`
	}
	if err := c.Execute(ctx, "qom-list", map[string]any{"path": path}, &found); err != nil {
		return nil, fmt.Errorf("look what QEMU has in %s: %w", path, err)
	}
	names := map[string]bool{}
	for _, f := range found {
		names[f.Name] = true
	}
	return names, nil
}
