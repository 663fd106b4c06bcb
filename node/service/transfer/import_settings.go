package transfer

import (
	"fmt"
	"strings"

	"vmctl/vm"
	"vmctl/vm/specs"
)

// keepSettings carries over the settings that a guest can do without. The spec must be valid before.
func (c *importJob) keepSettings() {
	g := c.guest
	c.keep("its description, which is too long or not plain text", func(s *specs.Spec) { s.Description = g.Description })
	c.keep("its protection from removal", func(s *specs.Spec) { s.Locked = g.IsLocked })
	c.keep(fmt.Sprintf("its maximum of %d CPUs", g.MaxCPUs), func(s *specs.Spec) { s.MaxCPUs = g.MaxCPUs })
	c.keep(fmt.Sprintf("its limit of %v CPUs", g.CPULimit), func(s *specs.Spec) { s.Limits.CPU = g.CPULimit })
	if g.HasTablet {
		c.keep("a tablet", func(s *specs.Spec) { s.Tablet = new(true) })
	}

	if len(g.Tags) > 0 {
		labels := map[string]string{}
		for _, tag := range g.Tags {
			labels[tag] = "yes"
		}
		c.keep(fmt.Sprintf("its tags %.200q", strings.Join(g.Tags, " ")), func(s *specs.Spec) { s.Labels = labels })
	}

	for i, d := range g.Disks {
		c.keep(fmt.Sprintf("the serial number %.80q of disk%d", d.Serial, i), func(s *specs.Spec) { s.Disks[i].Serial = d.Serial })
	}
}

// keep makes a setting part of the spec, or lists it as left out if it would make the spec invalid.
func (c *importJob) keep(phrase string, apply func(*specs.Spec)) {
	host, trial := c.hardware.Host, c.spec()
	apply(&trial)
	if vm.Validate(trial.WithDefaults(host), host) != nil {
		c.work.Foreign.Left = append(c.work.Foreign.Left, phrase)
		return
	}
	c.kept = append(c.kept, apply)
}

// listOtherSettings adds the settings for which vmctl has only the source's name to what is left out.
func (c *importJob) listOtherSettings() {
	const maxListed = 200
	names := c.guest.OtherSettings
	if len(names) == 0 {
		return
	}

	text := "these settings: " + strings.Join(names[:min(len(names), maxListed)], ", ")
	if len(names) > maxListed {
		text += fmt.Sprintf(" and %d more", len(names)-maxListed)
	}
	c.work.Foreign.Left = append(c.work.Foreign.Left, text)
}
