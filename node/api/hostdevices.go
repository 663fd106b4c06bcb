package api

import (
	"context"
	"net/http"
	"net/url"
)

// HostDevice is a name that each host maps to a serial port, a serial server, a USB device or a PCI card.
type HostDevice struct {
	Name     string          `json:"name"`
	Type     string          `json:"type"`         // serial, usb or pci
	VM       string          `json:"vm,omitempty"` // the guest that has the device
	Mappings []DeviceMapping `json:"mappings"`
	Warnings []string        `json:"warnings,omitempty"`
}

// DeviceMapping is the location of a device on one node.
type DeviceMapping struct {
	Node        string `json:"node"`
	Location    string `json:"location"`
	Description string `json:"description,omitempty"` // only in a scan
	Device      string `json:"device,omitempty"`      // the name that is mapped to the hardware; only in a scan
	Problem     string `json:"problem,omitempty"`     // why a guest cannot use the device now
}

// HostDeviceOptions maps a name on the given nodes. The mappings of other nodes stay.
type HostDeviceOptions struct {
	Name   string            `json:"name"`
	On     map[string]string `json:"on"`              // location by node name; an empty one removes the mapping
	Force  bool              `json:"force,omitempty"` // accept a device that is not plugged in
	DryRun bool              `json:"dry_run,omitempty"`
	// IfAbsent refuses to change a device that exists.
	IfAbsent bool `json:"if_absent,omitempty"`
	// IfUnchanged refuses the change unless the device has just these locations, by node name.
	IfUnchanged map[string]string `json:"if_unchanged,omitempty"`
}

// DeviceScan lists the hardware that is plugged into the nodes.
type DeviceScan struct {
	Devices  []DeviceMapping `json:"devices"`
	Warnings []string        `json:"warnings,omitempty"`
}

// GuestDevice is the state of a guest's host device.
type GuestDevice struct {
	Name     string `json:"name"`
	Type     string `json:"type"`
	Required bool   `json:"required"`
	Attached bool   `json:"attached"`
	Problem  string `json:"problem,omitempty"` // why the running guest lacks the device
}

func (b *Backend) listDevices(r request) ([]HostDevice, error) {
	return b.HostDevices.ListDevices(r.Context(), r.fromPeer())
}

func (b *Backend) scanDevices(r request) (DeviceScan, error) {
	return b.HostDevices.ScanDevices(r.Context(), r.fromPeer())
}

func (b *Backend) addDevice(r request, options HostDeviceOptions) (HostDevice, error) {
	return b.HostDevices.AddDevice(r.Context(), options, r.fromPeer())
}

func (b *Backend) removeDevice(r request) (empty, error) {
	return empty{}, b.HostDevices.RemoveDevice(r.Context(), r.query("name"))
}

// HostDevices lists the device mappings.
func (c *Client) HostDevices(ctx context.Context) (out []HostDevice, err error) {
	return out, c.call(ctx, http.MethodGet, "/v1/devices", nil, &out)
}

// ScanDevices lists the hardware that is plugged into the nodes.
func (c *Client) ScanDevices(ctx context.Context) (out DeviceScan, err error) {
	return out, c.call(ctx, http.MethodGet, "/v1/devices/scan", nil, &out)
}

// AddHostDevice adds or changes a device mapping.
func (c *Client) AddHostDevice(ctx context.Context, options HostDeviceOptions) (out HostDevice, err error) {
	return out, c.call(ctx, http.MethodPost, "/v1/devices", options, &out)
}

// RemoveHostDevice removes a device mapping.
func (c *Client) RemoveHostDevice(ctx context.Context, name string) error {
	return c.call(ctx, http.MethodDelete, "/v1/devices?"+url.Values{"name": {name}}.Encode(), nil, nil)
}
