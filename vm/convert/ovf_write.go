package convert

import (
	stdbytes "bytes"
	"encoding/xml"
	"fmt"
)

func escapeXML(text string) string {
	var out stdbytes.Buffer
	_ = xml.EscapeText(&out, []byte(text)) // writing to a buffer cannot fail
	return out.String()
}

// buildOVF returns an OVF descriptor of g that VMware, VirtualBox and virt-v2v accept.
// diskFileSizes holds the size of each disk file. VMware requires the elements of an item in
// alphabetical order.
func buildOVF(g SourceGuest, diskFileSizes []int64) []byte {
	var out stdbytes.Buffer
	line := func(format string, args ...any) { fmt.Fprintf(&out, format+"\n", args...) }
	line(`<?xml version="1.0" encoding="UTF-8"?>`)
	line(`<Envelope xmlns="http://schemas.dmtf.org/ovf/envelope/1" xmlns:ovf="http://schemas.dmtf.org/ovf/envelope/1" xmlns:rasd="http://schemas.dmtf.org/wbem/wscim/1/cim-schema/2/CIM_ResourceAllocationSettingData" xmlns:vmw="http://www.vmware.com/schema/ovf" xmlns:vssd="http://schemas.dmtf.org/wbem/wscim/1/cim-schema/2/CIM_VirtualSystemSettingData">`)
	line(`  <References>`)
	for i, d := range g.Disks {
		line(`    <File ovf:href="%s" ovf:id="file%d" ovf:size="%d"/>`, escapeXML(d.File), i+1, diskFileSizes[i])
	}
	line(`  </References>`)
	line(`  <DiskSection>`)
	line(`    <Info>Virtual disks</Info>`)
	for i, d := range g.Disks {
		line(`    <Disk ovf:capacity="%d" ovf:capacityAllocationUnits="byte" ovf:diskId="vmdisk%d" ovf:fileRef="file%d" ovf:format="http://www.vmware.com/interfaces/specifications/vmdk.html#streamOptimized"/>`, d.Size, i+1, i+1)
	}
	line(`  </DiskSection>`)
	line(`  <NetworkSection>`)
	line(`    <Info>Logical networks</Info>`)
	named := map[string]bool{}
	for _, n := range g.NICs {
		if !named[n.Network] {
			line(`    <Network ovf:name="%s"><Description>%s</Description></Network>`, escapeXML(n.Network), escapeXML(n.Network))
		}
		named[n.Network] = true
	}
	line(`  </NetworkSection>`)
	line(`  <VirtualSystem ovf:id="%s">`, escapeXML(g.Name))
	line(`    <Info>A virtual machine</Info>`)
	line(`    <Name>%s</Name>`, escapeXML(g.Name))
	if g.IsWindows() {
		line(`    <OperatingSystemSection ovf:id="1" vmw:osType="windows8_64Guest">`) // a Windows type that the declared VMware hardware version knows
	} else {
		line(`    <OperatingSystemSection ovf:id="102" vmw:osType="otherGuest64">`)
	}
	line(`      <Info>The installed operating system</Info>`)
	line(`    </OperatingSystemSection>`)
	line(`    <VirtualHardwareSection>`)
	line(`      <Info>Virtual hardware</Info>`)
	line(`      <System><vssd:ElementName>Virtual Hardware Family</vssd:ElementName><vssd:InstanceID>0</vssd:InstanceID><vssd:VirtualSystemIdentifier>%s</vssd:VirtualSystemIdentifier><vssd:VirtualSystemType>vmx-10</vssd:VirtualSystemType></System>`, escapeXML(g.Name))
	line(`      <Item><rasd:AllocationUnits>hertz * 10^6</rasd:AllocationUnits><rasd:Description>Number of virtual CPUs</rasd:Description><rasd:ElementName>%d virtual CPUs</rasd:ElementName><rasd:InstanceID>1</rasd:InstanceID><rasd:ResourceType>3</rasd:ResourceType><rasd:VirtualQuantity>%d</rasd:VirtualQuantity></Item>`, g.CPUs, g.CPUs)
	memory := (g.Memory + 1<<20 - 1) >> 20
	line(`      <Item><rasd:AllocationUnits>byte * 2^20</rasd:AllocationUnits><rasd:Description>Memory size</rasd:Description><rasd:ElementName>%d MB of memory</rasd:ElementName><rasd:InstanceID>2</rasd:InstanceID><rasd:ResourceType>4</rasd:ResourceType><rasd:VirtualQuantity>%d</rasd:VirtualQuantity></Item>`, memory, memory)
	line(`      <Item><rasd:Address>0</rasd:Address><rasd:Description>SATA controller</rasd:Description><rasd:ElementName>SATA controller 0</rasd:ElementName><rasd:InstanceID>3</rasd:InstanceID><rasd:ResourceSubType>vmware.sata.ahci</rasd:ResourceSubType><rasd:ResourceType>20</rasd:ResourceType></Item>`)
	id := 4
	for i := range g.Disks {
		line(`      <Item><rasd:AddressOnParent>%d</rasd:AddressOnParent><rasd:ElementName>Hard disk %d</rasd:ElementName><rasd:HostResource>ovf:/disk/vmdisk%d</rasd:HostResource><rasd:InstanceID>%d</rasd:InstanceID><rasd:Parent>3</rasd:Parent><rasd:ResourceType>17</rasd:ResourceType></Item>`, i, i+1, i+1, id)
		id++
	}
	for i, n := range g.NICs {
		line(`      <Item><rasd:Address>%s</rasd:Address><rasd:AddressOnParent>%d</rasd:AddressOnParent><rasd:AutomaticAllocation>true</rasd:AutomaticAllocation><rasd:Connection>%s</rasd:Connection><rasd:ElementName>Network adapter %d</rasd:ElementName><rasd:InstanceID>%d</rasd:InstanceID><rasd:ResourceSubType>E1000</rasd:ResourceSubType><rasd:ResourceType>10</rasd:ResourceType></Item>`, n.MAC, i+7, escapeXML(n.Network), i+1, id)
		id++
	}
	line(`      <vmw:Config ovf:required="false" vmw:key="firmware" vmw:value="%s"/>`, map[bool]string{true: "efi", false: "bios"}[g.Firmware == UEFI])
	line(`    </VirtualHardwareSection>`)
	line(`  </VirtualSystem>`)
	line(`</Envelope>`)
	return out.Bytes()
}
