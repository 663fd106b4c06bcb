package vm

// Views are the machine's disks as they are at one instant, while the guest writes on.
func (m *Machine) Views() (views Views) {
	for i := range m.Spec().Disks {
		views = append(views, m.disk(i))
	}
	return views
}
