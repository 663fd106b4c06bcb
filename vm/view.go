package vm

// DiskViews returns the DiskViews for point-in-time captures of the running machine's disks.
func (m *Machine) Views() (views Views) {
	for i := range m.Spec().Disks {
		views = append(views, m.disk(i))
	}
	return views
}
