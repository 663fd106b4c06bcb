package vm

// DiskViews returns the DiskViews for point-in-time captures of the running machine's disks.
func (m *Machine) DiskViews() (views DiskViews) {
	for i := range m.Spec().Disks {
		views = append(views, m.blockDevice(i))
	}
	return views
}
