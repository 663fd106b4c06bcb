package api

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"net/url"

	"vmctl/vm/specs"
	"vmctl/vm/tune"
)

// GuestTuningResult lists the changes that DeviceManager.Tune made to the operating system inside a guest.
type GuestTuningResult struct {
	Steps []tune.StepResult `json:"steps"`
}

func (b *Backend) addDisk(r request) (VM, error) {
	disk, err := b.readDisk(r)
	if err != nil {
		return VM{}, err
	}
	return b.Disks.AddDisk(r.Context(), r.guest(), disk, r.flag("force"))
}

func (b *Backend) removeDisk(r request) (VM, error) {
	return b.Disks.RemoveDisk(r.Context(), r.guest(), r.PathValue("disk"), r.flag("delete"))
}

func (b *Backend) addNIC(r request) (VM, error) {
	spec, err := readSpecItem(r.Request, "nics")
	if err != nil {
		return VM{}, err
	}
	return b.Editor.AddNIC(r.Context(), r.guest(), spec.NICs[0], r.flag("force"))
}

func (b *Backend) removeNIC(r request) (VM, error) {
	return b.Editor.RemoveNIC(r.Context(), r.guest(), r.PathValue("nic"))
}

func (b *Backend) tune(r request) (GuestTuningResult, error) {
	return b.Editor.Tune(r.Context(), r.guest(), r.flag("dry_run"))
}

// readSpecItem parses the request body, which describes one disk or NIC. It returns a spec with
// that device as the only entry of list, which is "disks" or "nics".
func readSpecItem(r *http.Request, list string) (specs.Spec, error) {
	var item map[string]json.RawMessage
	if err := readJSON(r, &item); err != nil {
		return specs.Spec{}, err
	}
	specJSON, err := json.Marshal(map[string]any{list: []any{item}})
	if err != nil || item == nil {
		return specs.Spec{}, Errorf(Usage, "read the request: the body is not a JSON object")
	}
	return specs.ParseSpec(specJSON)
}

// DeviceClient is the client for adding and removing a guest's disks and NICs. Its methods take the kind
// of device as "disks" or "nics".
type DeviceClient struct{ *Client }

// Add adds a disk or NIC to a guest.
func (c DeviceClient) Add(ctx context.Context, guestName, disksOrNICs string, deviceSpec map[string]any) (out VM, err error) {
	return out, c.callVM(ctx, http.MethodPost, "vms", guestName, "/"+disksOrNICs+c.query(nil), deviceSpec, &out)
}

// Remove removes a disk or NIC from a guest.
func (c DeviceClient) Remove(ctx context.Context, guestName, disksOrNICs, deviceID string, deleteDiskFile bool) (out VM, err error) {
	if deviceID == "" || deviceID == "." || deviceID == ".." { // in a URL path, such a name would address a different API call
		return out, Errorf(NotFound, "%s has no %q among its %s", guestName, deviceID, disksOrNICs)
	}
	path := fmt.Sprintf("/%s/%s?delete=%t", disksOrNICs, url.PathEscape(deviceID), deleteDiskFile)
	return out, c.callVM(ctx, http.MethodDelete, "vms", guestName, path, nil, &out)
}

// Tune adjusts the operating system inside a guest through the guest agent, and returns the steps.
func (c DeviceClient) Tune(ctx context.Context, guestName string, dryRun bool) (out GuestTuningResult, err error) {
	return out, c.callVM(ctx, http.MethodPost, "vms", guestName, fmt.Sprintf("/tune?dry_run=%t", dryRun), nil, &out)
}
