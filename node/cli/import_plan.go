package cli

import (
	"fmt"
	"io"
	"strings"

	"vmctl/node/api"
)

// printImportPlan prints how a guest from another hypervisor will be converted.
func printImportPlan(w io.Writer, work api.ImportExportProgress) {
	f := work.Foreign
	from := f.Kind
	if f.Name != "" && f.Name != work.VM {
		from += fmt.Sprintf(", originally named %q", f.Name)
	}
	fmt.Fprintf(w, "guest\t%s, from %s\n", work.VM, from)
	hardware := []string{"1 CPU"}
	if f.CPUs > 1 {
		hardware[0] = pluralize(f.CPUs, "CPU")
	}
	if f.Memory > 0 {
		hardware = append(hardware, formatBytes(f.Memory))
	}
	fmt.Fprintf(w, "hardware\t%s, %s\n", strings.Join(hardware, ", "), strings.ToUpper(f.Firmware))
	for _, d := range f.Disks {
		text := "empty"
		if d.File != "" {
			text = fmt.Sprintf("%s, %s", d.File, ifElse(d.Format == "", "compressed", d.Format))
		}
		fmt.Fprintf(w, "%s\t%s, %s\n", d.Name, ifElse(d.Size > 0, formatBytes(d.Size), "size not known yet"), text)
	}
	for i, n := range f.NICs {
		attachment := ifElse(n.Bridge != "", "on bridge "+n.Bridge, ifElse(n.Private != "", "on network "+n.Private+", guests only", "behind NAT"))
		fmt.Fprintf(w, "NIC %d\t%s%s, %s\n", i+1, attachment, ifElse(n.VLAN != 0, fmt.Sprint(", VLAN ", n.VLAN), ""), ifElse(n.MAC != "", n.MAC, "with a new MAC address"))
	}
	if len(f.Left) > 0 {
		fmt.Fprintf(w, "left out\t%s\n", strings.Join(f.Left, ", "))
	}
	for _, note := range f.Notes {
		fmt.Fprintf(w, "note\t%s\n", note)
	}
}
