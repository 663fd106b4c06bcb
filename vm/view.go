package vm

import "vmctl/vm/blocks"

// Views are the machine's disks as they are at one instant, while the guest writes on.
func (m *Machine) Views() (views blocks.Views) {
	for i := range m.Spec().Disks {
		views = append(views, m.disk(i))
	}
	return views
}
