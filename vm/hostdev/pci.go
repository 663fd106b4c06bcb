package hostdev

import (
	"cmp"
	"context"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"vmctl/vm/kmod"
)

const vfioDriver = "vfio-pci"

var pciClassNames = map[string]string{
	"01": "storage controller", "02": "NIC", "03": "GPU", "04": "multimedia device",
	"07": "serial or parallel controller", "0c": "USB or other bus controller", "12": "accelerator",
}

func (h Host) scanPCI() (found []Device) {
	for _, dir := range h.glob("/sys/bus/pci/devices/*") {
		class := fmt.Sprintf("%.2s", strings.TrimPrefix(attribute(dir, "class"), "0x"))
		if class == "06" { // a bridge
			continue
		}
		l := Location{Type: PCI, Address: filepath.Base(dir)}
		d, _ := h.findPCI(l)
		id := strings.ReplaceAll(attribute(dir, "vendor")+":"+attribute(dir, "device"), "0x", "")
		d.Location, d.Description = l, fmt.Sprintf("%s %s, driver %s", cmp.Or(pciClassNames[class], "PCI device"), id, cmp.Or(linkName(dir, "driver"), "none"))
		found = append(found, d)
	}
	return found
}

func (h Host) findPCI(l Location) (d Device, err error) {
	for _, link := range h.glob("/sys/bus/pci/devices/" + l.Address + "*") {
		d.Paths = append(d.Paths, resolve(link))
	}
	if len(d.Paths) == 0 {
		return d, ErrAbsent
	}
	d.sysfsDir = d.Paths[0]
	for _, dir := range d.Paths {
		d.Problem = cmp.Or(d.Problem, h.hostUse(dir), iommuProblem(dir, d.Paths))
	}
	return d, nil
}

// SharesIOMMUGroup reports whether two PCI devices have an IOMMU group in common. VFIO gives a group to one process.
func (d Device) SharesIOMMUGroup(other Device) bool {
	return d.Location.Type == PCI && slices.ContainsFunc(d.Paths, func(dir string) bool {
		group := linkName(dir, "iommu_group")
		return group != "" && slices.ContainsFunc(other.Paths, func(dir string) bool { return linkName(dir, "iommu_group") == group })
	})
}

// iommuProblem returns why VFIO would refuse a function, given the functions that are passed with it.
func iommuProblem(dir string, passed []string) string {
	if strings.HasPrefix(attribute(dir, "class"), "0x06") {
		return "it is a bridge"
	}
	members, _ := filepath.Glob(dir + "/iommu_group/devices/*")
	if len(members) == 0 {
		return "the host has no IOMMU; enable VT-d or AMD-Vi in the firmware, and on Intel boot with intel_iommu=on"
	}
	for _, member := range members {
		driver := linkName(member, "driver")
		if slices.Contains(passed, resolve(member)) || slices.Contains([]string{"", vfioDriver, "pci-stub", "pcieport"}, driver) {
			continue
		}
		advice := "use another slot"
		if card, _, _ := strings.Cut(filepath.Base(dir), "."); strings.HasPrefix(filepath.Base(member), card) {
			advice = "pass all functions with pci:" + card
		}
		return fmt.Sprintf("its IOMMU group also has %s, which the host drives with %s; %s", filepath.Base(member), driver, advice)
	}
	return ""
}

func (h Host) loadVFIO(ctx context.Context) error {
	isLoaded := func() bool { return resolve(h.Root+"/sys/bus/pci/drivers/"+vfioDriver) != "" }
	if isLoaded() {
		return nil
	}
	if err := kmod.Load(ctx, vfioDriver, "vfio_iommu_type1"); err != nil && !isLoaded() {
		return err
	}
	return nil
}

// BindVFIO takes a card's functions from the host's drivers. They stay with vfio-pci until the host reboots,
// because many GPU drivers do not survive a second bind.
func (h Host) BindVFIO(ctx context.Context, d Device) error {
	if err := h.loadVFIO(ctx); err != nil {
		return err
	}
	for _, dir := range d.Paths {
		address, driver := filepath.Base(dir), linkName(dir, "driver")
		if driver == vfioDriver {
			continue
		}
		err := os.WriteFile(dir+"/driver_override", []byte(vfioDriver), 0)
		if err == nil && driver != "" {
			err = os.WriteFile(dir+"/driver/unbind", []byte(address), 0)
		}
		if err == nil {
			err = os.WriteFile(h.Root+"/sys/bus/pci/drivers/"+vfioDriver+"/bind", []byte(address), 0)
		}
		if err != nil {
			return fmt.Errorf("bind %s to %s: %w; see the host's kernel log", address, vfioDriver, err)
		}
	}
	return nil
}

// VFIONodes returns the device nodes through which QEMU uses a card.
func (d Device) VFIONodes() []string {
	nodes := []string{"/dev/vfio/vfio"}
	for _, dir := range d.Paths {
		nodes = append(nodes, "/dev/vfio/"+linkName(dir, "iommu_group"))
	}
	return nodes
}
