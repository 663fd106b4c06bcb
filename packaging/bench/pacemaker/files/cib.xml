<configuration>
  <crm_config>
    <cluster_property_set id="options">
      <nvpair id="o-stonith" name="stonith-enabled" value="true"/>
      <nvpair id="o-action" name="stonith-action" value="off"/>
    </cluster_property_set>
  </crm_config>
  <nodes/>
  <resources>
    <primitive id="fence-a" class="stonith" type="fence_lab">
      <instance_attributes id="fa">
        <nvpair id="fa-ip" name="ip" value="SWITCH"/>
        <nvpair id="fa-port" name="ipport" value="PORT"/>
        <nvpair id="fa-plug" name="plug" value="a"/>
        <nvpair id="fa-list" name="pcmk_host_list" value="a"/>
      </instance_attributes>
    </primitive>
    <primitive id="fence-b" class="stonith" type="fence_lab">
      <instance_attributes id="fb">
        <nvpair id="fb-ip" name="ip" value="SWITCH"/>
        <nvpair id="fb-port" name="ipport" value="PORT"/>
        <nvpair id="fb-plug" name="plug" value="b"/>
        <nvpair id="fb-list" name="pcmk_host_list" value="b"/>
      </instance_attributes>
    </primitive>
    <primitive id="GUEST" class="ocf" provider="heartbeat" type="VirtualDomain">
      <instance_attributes id="shop-i">
        <nvpair id="shop-config" name="config" value="/shared/guest.xml"/>
        <nvpair id="shop-hv" name="hypervisor" value="qemu:///system"/>
      </instance_attributes>
      <operations>
        <op id="shop-start" name="start" interval="0" timeout="90s"/>
        <op id="shop-stop" name="stop" interval="0" timeout="90s"/>
        <op id="shop-monitor" name="monitor" interval="10s" timeout="30s"/>
      </operations>
    </primitive>
  </resources>
  <constraints/>
  <rsc_defaults><meta_attributes id="rd"><nvpair id="rd-stick" name="resource-stickiness" value="1000"/></meta_attributes></rsc_defaults>
</configuration>
